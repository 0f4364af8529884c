//! Limits the rate of a client's repeated requests while they keep failing.
//!
//! All failing calls take turns, and the [`pause`] between turns grows. As soon as a repeated request succeeds or a member
//! recovers, they all continue. Other successes prove nothing: a full cluster still serves reads and keep-alives.
//!
//! Failing acquisitions, releases and probes slow down to a total of three requests per second.
//! They resume within 3 s of a recovery, or 0.9 s per member if there are more than three. Renewals
//! of held locks and job records do not slow down.

use std::time::Duration;

use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use super::timing::{POLL_INTERVAL, RETRY_TIMEOUT};
use crate::runtime::{Mutex, RandomSource, due_after};

/// How long failures must last for the pause to reach its maximum.
pub(super) const GROWTH: Duration = Duration::from_secs(8);
/// The longest pause per request, without jitter. Retries and probes together then stay below three requests per second.
const PER_REQUEST: Duration = Duration::from_millis(700);
const JITTER_PER_PERCENT: Duration = Duration::from_millis(2);
/// A refused acquisition takes three requests, however few members there are.
const MIN_REQUESTS: u32 = 3;

/// The pause between two rounds of one request to each member.
///
/// It grows quadratically, so that it stays short during a leader election.
pub(super) fn pause(failing_for: Duration, members: usize, jitter_percent: u32) -> Duration {
    let requests = u32::try_from(members).unwrap_or(u32::MAX).max(MIN_REQUESTS);
    let each = PER_REQUEST.saturating_add(JITTER_PER_PERCENT.saturating_mul(jitter_percent));
    let share = failing_for.min(GROWTH).div_duration_f64(GROWTH);
    each.saturating_mul(requests).mul_f64(share.powi(2)).max(POLL_INTERVAL)
}

pub(super) struct Backoff {
    members: usize,
    state: Mutex<State>,
    recovered: Notify,
}

#[derive(Default)]
struct State {
    turns: Option<Turns>,
    /// Calls that began to fail before this time need no turn.
    recovered_at: Option<Instant>,
}

/// The turns since the latest recovery.
#[derive(Clone, Copy)]
struct Turns {
    first: Instant,
    next: Instant,
}

impl Backoff {
    pub(super) fn new(members: usize) -> Self {
        Self { members, state: Mutex::default(), recovered: Notify::new() }
    }

    /// Takes the next turn, which allows one failing call to retry now. If the turn is not due yet,
    /// returns the time at which to call this again.
    ///
    /// If the cluster has recovered after `failing_since`, the call may retry without a turn, and
    /// `failing_since` is reset to the current time.
    pub(super) fn try_turn(&self, failing_since: &mut Instant) -> Result<(), Instant> {
        let now = Instant::now();
        let mut state = self.state.lock();
        if state.recovered_at.is_some_and(|at| at > *failing_since) {
            *failing_since = now;
            return Ok(());
        }

        // All calls share one schedule: the times of its `first` turn and of the `next` one. Discard
        // it if the next turn has gone unused for `RETRY_TIMEOUT`. A new schedule starts with an
        // immediate turn.
        let turns = state.turns.filter(|turns| now.duration_since(turns.next) < RETRY_TIMEOUT);
        let continues_schedule = turns.is_some();
        let Turns { first, next } = turns.unwrap_or(Turns { first: now, next: now });
        let jitter_percent = RandomSource::System.percent();

        // Each call is delayed by 1% of the time that it has been failing. The newest failure thus
        // gets the turn, and calls that never succeed cannot starve one that failed once.
        let age_penalty = next.duration_since(*failing_since).div_f64(100.0).min(POLL_INTERVAL);
        let due = next.checked_add(age_penalty).unwrap_or(next);
        if continues_schedule && now < due {
            // The jitter breaks ties.
            let jitter = Duration::from_micros(100).saturating_mul(jitter_percent);
            return Err(due.checked_add(jitter).unwrap_or(due));
        }

        // This call takes the turn, and schedules the next one. The pause grows with the age of
        // the schedule.
        let pause = pause(now.duration_since(first), self.members, jitter_percent);
        state.turns = Some(Turns { first, next: due_after(pause) });
        drop(state);
        tracing::debug!(?pause, "retrying; later retries wait for the pause");
        Ok(())
    }

    /// Waits until [`try_turn`](Self::try_turn) succeeds.
    pub(super) async fn turn(&self, since: &mut Instant) {
        loop {
            let recovered = self.recovered.notified();
            let Err(due) = self.try_turn(since) else { return };
            timeout_at(due, recovered).await.ok();
        }
    }

    /// Lets all failing calls continue, and restarts the growth of the pause.
    pub(super) fn recover(&self) {
        self.recover_at(Instant::now());
    }

    /// Ends all current and future pauses, for a shutdown.
    pub(super) fn disable(&self) {
        self.recover_at(due_after(Duration::MAX));
    }

    fn recover_at(&self, at: Instant) {
        let mut state = self.state.lock();
        *state = State { turns: None, recovered_at: state.recovered_at.max(Some(at)) };
        self.recovered.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, pin::pin};

    use futures::{FutureExt, future::join_all};
    use tokio::time::{sleep, timeout};

    use super::*;

    const SECS: fn(u64) -> Duration = Duration::from_secs;

    /// Runs 50 calls that never succeed, and counts their turns.
    async fn fail(backoff: &Backoff, turns: &Cell<u32>) {
        join_all((0..50).map(async |_| {
            let mut since = Instant::now();
            loop {
                sleep(POLL_INTERVAL).await;
                backoff.turn(&mut since).await;
                turns.set(turns.get().saturating_add(1));
            }
        }))
        .await;
    }

    #[test]
    fn retries_and_probes_together_stay_below_three_requests_per_second() {
        for members in 1..=7_u8 {
            let shortest = pause(GROWTH, members.into(), 0);
            assert!(shortest.saturating_mul(3) >= SECS(2).saturating_mul(members.into()));
        }
        assert!(pause(Duration::MAX, 3, 100).saturating_add(POLL_INTERVAL) < SECS(3));
        assert!(pause(SECS(2), 3, 100) < Duration::from_millis(200));
    }

    #[tokio::test(start_paused = true)]
    async fn failing_calls_share_one_pause_until_a_recovery() {
        let (backoff, turns) = (Backoff::new(3), Cell::new(0));
        let mut calls = pin!(fail(&backoff, &turns));
        timeout(SECS(10), &mut calls).await.ok();
        turns.set(0);
        timeout(SECS(60), &mut calls).await.ok();
        assert!((20..=29).contains(&turns.replace(0)));
        backoff.recover();
        timeout(POLL_INTERVAL, &mut calls).await.ok();
        assert!(turns.get() >= 49, "{turns:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn new_failure_takes_the_next_turn() {
        let (backoff, turns) = (Backoff::new(3), Cell::new(0));
        let mut calls = pin!(fail(&backoff, &turns));
        for _ in 0..10 {
            timeout(SECS(20), &mut calls).await.ok();
            let (before, mut since) = (turns.get(), Instant::now());
            tokio::select! {
                () = &mut calls => {}
                () = backoff.turn(&mut since) => {}
            }
            assert_eq!(turns.get(), before);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_needs_no_turn() {
        let backoff = Backoff::new(3);
        backoff.disable();
        backoff.recover();
        for _ in 0..3 {
            assert!(backoff.turn(&mut Instant::now()).now_or_never().is_some());
        }
    }
}
