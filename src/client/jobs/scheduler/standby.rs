//! Keeps the replicas that stand by for an occurrence out of the queue for the job's lock.
//!
//! A queue of all replicas costs writes that grow with the square of their number, and each replica
//! would take the lock only to find the work done. A *standby* instead:
//!
//! 1. tries the lock after each poll of the job's records, in case the holder has crashed;
//! 2. queues once a poll shows a planned retry or a requested run, or the next occurrence is near;
//! 3. is done once a poll shows the success.
//!
//! The holder's backoff after a failure outlasts a poll, so the standbys queue before it does.

use std::time::Duration;

use futures::future::join;
use tokio::time::{sleep, timeout};

use super::Scheduler;
use crate::{
    client::{
        guard::fenced_guard::FencedGuard,
        jobs::schedule::Occurrence,
        locker::{JOB_POLL_INTERVAL, Locker, contention::Tried},
    },
    types::AcquireError,
};

/// Within this time, every standby has read a change of the records, and has acted on it.
const REACTION_TIME: Duration = JOB_POLL_INTERVAL.saturating_add(Duration::from_secs(1));
/// This close to the next occurrence, a poll could come too late for a retry.
const LAST_CALL: Duration = Duration::from_secs(6);

/// Whether the backoff is long enough for standbys, which takes a period of one minute.
pub(super) fn has_standbys(occurrence: Occurrence) -> bool {
    occurrence.backoff(0) >= REACTION_TIME
}

impl Scheduler<'_> {
    /// Returns the lock, or `None` once this replica must queue for it.
    pub(super) async fn try_after_each_poll(
        &self,
        locker: &Locker,
        occurrence: Occurrence,
    ) -> Option<FencedGuard> {
        loop {
            match locker.acquire_unless_held(self.name, locker.clock.now()).await {
                Ok(Tried::Acquired(guard)) => return Some(guard),
                Ok(Tried::Held) => {}
                // A waiter breaks ties, and outlasts slow nodes and outages.
                Ok(Tried::Tied) | Err(_) => return None,
            }

            let limit = occurrence.left(self.now()).saturating_sub(LAST_CALL);
            let must_queue = self.monitor.next_read(|polled| {
                polled.history.has_planned_retry() || polled.trigger.is_pending(self.now())
            });
            // Without a successful poll, a retry could go unnoticed.
            if timeout(limit.min(LAST_CALL), must_queue).await.unwrap_or(true) {
                return None;
            }
        }
    }

    /// Resolves once a poll shows that `occurrence` has succeeded, and that no run is requested.
    pub(super) async fn succeeded_elsewhere(&self, occurrence: Occurrence) {
        self.monitor
            .until(|polled| {
                polled.history.has_succeeded(occurrence.at)
                    && !polled.trigger.is_pending(self.now())
            })
            .await;
    }

    /// Lets a standby retry first after this replica has lost the lock, which it cannot record.
    pub(super) async fn yield_to_standbys(
        &self,
        occurrence: Occurrence,
    ) -> Result<(), AcquireError> {
        let head_start = join(sleep(REACTION_TIME), self.locker.yield_if_revoked(self.name));
        let limit = occurrence.left(self.now()).saturating_sub(LAST_CALL);
        let waited = self.stopping.run_until_cancelled(timeout(limit, head_start)).await;
        waited.map(drop).ok_or(AcquireError::ShutDown)
    }
}
