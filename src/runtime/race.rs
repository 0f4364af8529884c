//! Tries the addresses of a server in order, without waiting for one that drops packets (RFC 8305).

use std::{cmp::Reverse, io, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::time::timeout;

/// How long an attempt runs before the next one starts as well.
const MAX_DELAY: Duration = Duration::from_millis(250);
/// The last attempt starts within this time, however many there are.
const MAX_SPREAD: Duration = Duration::from_secs(1);

/// How far a failed connection attempt got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Progress {
    /// This host cannot use the address, for example because it lacks IPv6.
    Unroutable,
    /// Nothing accepted the connection.
    Unanswered,
    /// A server accepted the connection, but cannot serve it now.
    Accepted,
    /// A server rejected the client's settings, such as its password.
    Rejected,
}

impl Progress {
    pub(crate) fn of_io(error: &io::Error) -> Self {
        use io::ErrorKind::{
            BrokenPipe, ConnectionAborted, ConnectionRefused, ConnectionReset, HostUnreachable,
            TimedOut,
        };

        let kind = error.kind();
        if matches!(kind, ConnectionRefused | HostUnreachable | TimedOut) {
            return Self::Unanswered;
        }
        let was_closed = matches!(kind, BrokenPipe | ConnectionAborted | ConnectionReset);
        let is_from_protocol = error.raw_os_error().is_none();
        if was_closed || is_from_protocol { Self::Accepted } else { Self::Unroutable }
    }
}

/// Selects the error to report when all addresses have failed: the first of those that got furthest.
pub(crate) fn most_actionable<E>(errors: Vec<E>, progress: impl Fn(&E) -> Progress) -> Option<E> {
    errors.into_iter().min_by_key(|error| Reverse(progress(error)))
}

/// Runs `attempts` with staggered starts, returns the first success, and drops the other attempts.
///
/// Each attempt starts when an earlier one fails, or after a delay. `limit` is the caller's
/// timeout. It is not enforced here, but all attempts start within its first half.
///
/// An error that satisfies `is_final` ends the race, and is returned alone. Otherwise, if all
/// attempts fail, their errors are returned in the order of `attempts`.
pub(crate) async fn first_success<T, E>(
    attempts: Vec<impl Future<Output = Result<T, E>>>,
    limit: Duration,
    is_final: fn(&E) -> bool,
) -> Result<T, Vec<E>> {
    let delay = delay_between_starts(attempts.len(), limit);

    let mut untried = attempts.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        if let Some((index, attempt)) = untried.next() {
            running.push(async move { (index, attempt.await) });
        }

        // Wait for a running attempt to finish, but only until the next one is due to start.
        let has_untried = untried.len() > 0;
        let finished = if has_untried {
            let Ok(finished) = timeout(delay, running.next()).await else { continue };
            finished
        } else {
            running.next().await
        };

        // If no attempt is running, all have failed.
        let Some((index, result)) = finished else { break };
        match result {
            Ok(value) => return Ok(value),
            Err(error) if is_final(&error) => return Err(vec![error]),
            Err(error) => errors.push((index, error)),
        }
    }

    errors.sort_by_key(|(index, _)| *index);
    Err(errors.into_iter().map(|(_, error)| error).collect())
}

/// Returns a delay that is short enough for all attempts to start within the first half of `limit`.
fn delay_between_starts(attempts: usize, limit: Duration) -> Duration {
    let count = u32::try_from(attempts).unwrap_or(u32::MAX);
    let spread = limit.div_f64(2.0).min(MAX_SPREAD);
    spread.checked_div(count).unwrap_or_default().min(MAX_DELAY)
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    const NEVER: (u64, Result<u8, u8>) = (1_000_000, Err(9));

    /// Each attempt is a duration in milliseconds and a result. The error 0 is final.
    async fn race(attempts: &[(u64, Result<u8, u8>)], limit: u64) -> (u128, Result<u8, Vec<u8>>) {
        let started = Instant::now();
        let attempts = attempts.iter().map(|(ms, result)| async {
            sleep(Duration::from_millis(*ms)).await;
            *result
        });
        let limit = Duration::from_millis(limit);
        let result = first_success(attempts.collect(), limit, |error| *error == 0).await;
        (started.elapsed().as_millis(), result)
    }

    #[test]
    fn error_that_got_furthest_is_reported_in_any_order() {
        // An operating system error that describes no peer.
        let unroutable = || io::Error::from_raw_os_error(22);
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let reset = || io::Error::from(io::ErrorKind::ConnectionReset);
        let standby = || io::Error::other("standby");
        let reported = |errors| most_actionable(errors, Progress::of_io).map(|error| error.kind());

        assert_eq!(reported(vec![unroutable(), refused()]), Some(refused().kind()));
        assert_eq!(reported(vec![refused(), unroutable()]), Some(refused().kind()));
        assert_eq!(reported(vec![refused(), standby(), refused()]), Some(standby().kind()));
        assert_eq!(reported(vec![reset(), standby()]), Some(reset().kind()));
        assert_eq!(reported(vec![]), None);
    }

    #[tokio::test(start_paused = true)]
    async fn next_attempt_starts_after_a_failure_or_a_delay() {
        assert_eq!(race(&[(200, Ok(1)), (0, Ok(2))], 5_000).await, (200, Ok(1)));
        assert_eq!(race(&[(10, Err(1)), (10, Ok(2))], 5_000).await, (20, Ok(2)));
        assert_eq!(race(&[NEVER, (10, Ok(2))], 5_000).await, (260, Ok(2)));
        assert_eq!(race(&[NEVER, (10, Ok(2))], 200).await, (60, Ok(2)));
        assert_eq!(race(&[(900, Ok(1)), (0, Err(2))], 5_000).await, (900, Ok(1)));
        assert_eq!(race(&[&[NEVER; 19][..], &[(0, Ok(2))]].concat(), 5_000).await, (950, Ok(2)));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_final_error_ends_the_other_attempts() {
        assert_eq!(race(&[NEVER, (10, Err(0))], 5_000).await, (260, Err(vec![0])));
        assert_eq!(race(&[(900, Err(1)), (0, Err(2))], 5_000).await, (900, Err(vec![1, 2])));
        assert_eq!(race(&[], 5_000).await, (0, Err(vec![])));
    }
}
