//! Applies the [throttle](crate::backend::throttle) to the attempts on etcd and PostgreSQL.
//!
//! Stores have none. Their few slots also carry the polls and reads, so a lower limit fails calls
//! after a stall or on a slower disk, which a client cannot tell from the load of other clients.
//!
//! Only replies adapt the window, because each backend has its own backoff for failures. The polls
//! of a waiter are not throttled.

use std::time::Duration;

use crate::{
    backend::throttle::{Cost, Kind, Limits, Share, Throttle},
    runtime::{Environment, due_after},
    types::{Key, LockParams, NodeFailure, options::Precedence},
};

/// A reply is late just before the request timeout of 3 s, or sooner if callers give up. A slow disk
/// causes shorter delays, and fewer calls would not shorten those, because commits share a flush.
const LATE_AFTER: Duration = Duration::from_millis(2_500);
/// With fewer initial attempts, a silent server would keep a small burst waiting for two timeouts.
const INITIAL: usize = 32;
/// Allows 512 attempts, which is more than any of these backends runs at once.
const CEILING: usize = 1024;
/// Even a call with a shorter wait may queue for as long as a request may take.
const MIN_WAIT: Duration = Duration::from_secs(3);

pub(crate) struct Attempts(Throttle);

impl Attempts {
    pub(crate) fn start(environment: &Environment) -> Self {
        let limits = Limits {
            initial: INITIAL,
            ceiling: CEILING,
            min_delay: LATE_AFTER,
            max_delay: LATE_AFTER,
        };
        Self(Throttle::start(1, limits, Box::new(|| false), environment))
    }

    /// Ends the throttle's task, and lets all callers proceed to their error.
    pub(crate) fn close(&self) {
        self.0.close();
    }

    /// Waits for the turn of an attempt, whose call has `waited` so far. The result must accompany
    /// its request. It is `None` for `try_acquire`, which never queues here.
    pub(crate) async fn admit(
        &self,
        name: &str,
        params: &LockParams,
        waited: Duration,
    ) -> Result<Option<Share>, NodeFailure> {
        if params.wait.is_zero() && params.precedence != Precedence::Step {
            return Ok(None);
        }

        let end = due_after(params.wait.saturating_sub(waited).max(MIN_WAIT));
        let key = Key::new(name);
        match self.0.admit(Kind::of(params), &key, Cost::attempt(name), waited, end).await {
            Some(slot) => Ok(Some(slot.share(0))),
            None => Err(self.0.refusal()),
        }
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use futures::future::join_all;
    use tokio::{
        runtime::Handle,
        time::{Instant, sleep},
    };

    use super::*;
    use crate::{LockOptions, sim::SimCluster, types::Defaults};

    const MS: fn(u64) -> Duration = Duration::from_millis;

    /// Returns the longest wait for a turn among 20 calls per second, once the replies have slowed
    /// from 1 ms to the `latency` of each call's number.
    async fn longest_wait(latency: fn(u64) -> Duration) -> Duration {
        let environment = SimCluster::with_seed(1, 0).client().environment(Handle::current());
        let attempts = Attempts::start(&environment);
        let params = Defaults::default().params(LockOptions::new()).unwrap();
        let call = async |number: u64| {
            sleep(MS(50 * number)).await;
            let called = Instant::now();
            let share = attempts.admit(&number.to_string(), &params, Duration::ZERO).await;
            let waited = called.elapsed();

            sleep(if number < 20 { MS(1) } else { latency(number) }).await;
            share.unwrap().unwrap().answered();
            waited
        };
        join_all((0..400).map(call)).await.into_iter().max().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn slow_commits_do_not_slow_the_client_down() {
        // Each reply waits for the current flush and for its own.
        let waited = longest_wait(|number| MS(800 + number * 137 % 800)).await;
        assert!(waited < MS(500), "{waited:?}");
    }
}
