//! Acquires a lock without waiting for its holder, but retries during an outage.

use std::{mem, time::Duration};

use tokio::time::sleep;

use super::completion::RETRY_DELAY;
use crate::{
    client::locker::Locker,
    runtime::Moment,
    types::{AcquireError, LockParams},
};

/// The number of retries for a lock that is contended but has no visible holder.
const TIE_BREAKS: u32 = 3;
/// After an outage, a call queues for at most this long before it checks for a holder.
const MAX_QUEUE_TIME: Duration = Duration::from_secs(2);

impl Locker {
    /// Returns `None` if another caller holds the lock. During an outage, retries until `deadline`.
    /// `acquire` receives a wait timeout.
    ///
    /// A job also outlasts a quarantine, and queues after an outage or a tie. That may wait for a holder,
    /// whose completion record then prevents a second run.
    pub(in crate::client) async fn acquire_unless_held<
        G,
        F: Future<Output = Result<G, AcquireError>>,
    >(
        &self,
        name: &str,
        deadline: Moment,
        is_job: bool,
        acquire: impl Fn(Duration) -> F,
    ) -> Result<Option<G>, AcquireError> {
        let LockParams { node_timeout, .. } = self.default_params()?;
        let mut tie_breaks: u32 = if self.backend.can_split_votes() { TIE_BREAKS } else { 0 };
        let (called, mut wait, mut checks_admission) = (self.clock.now(), Duration::ZERO, is_job);
        loop {
            let error = match acquire(wait).await {
                Err(error) if error.is_retryable() => error,
                acquired => return acquired.map(Some),
            };
            // Check for a quarantine after the first attempt, because that attempt may be the
            // request that detects a node's data loss.
            if mem::take(&mut checks_admission) && self.wait_for_admission().await == Ok(true) {
                continue;
            }
            let left = deadline.since(self.clock.now());
            wait = if error.is_contended() {
                if tie_breaks == 0
                    || self.backend.holder(name).await.is_ok_and(|holder| holder.is_some())
                {
                    return Ok(None);
                }
                // Replicas that started together may have split the votes. Queueing breaks the tie.
                tie_breaks = tie_breaks.saturating_sub(1);
                if is_job { node_timeout } else { Duration::ZERO }
            } else if left.is_zero() && (!is_job || !wait.is_zero() || tie_breaks == 0) {
                return Err(error.waited(self.clock.now().since(called)));
            } else {
                sleep(RETRY_DELAY).await;
                self.before_retry(left).await;
                let queue_time = deadline.since(self.clock.now()).min(MAX_QUEUE_TIME);
                if is_job { queue_time.max(node_timeout) } else { Duration::ZERO }
            };
        }
    }
}
