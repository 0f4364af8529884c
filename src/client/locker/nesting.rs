//! Refuses a wait for a lock under which the caller already runs.

use std::time::Duration;

use tokio::task::yield_now;

use super::Locker;
use crate::types::{AcquireError, FailedAttempt, LockParams, explanation::Cause};

const NESTED: &str = "the calling code already runs under this lock, which is not reentrant; pass \
                      its guard down, or release it first";

impl Locker {
    /// Fails if the caller would wait for one of `locks` while it runs under that lock.
    pub(in crate::client) async fn check_not_nested<N: AsRef<str>>(
        &self,
        locks: impl IntoIterator<Item = N>,
        params: &LockParams,
    ) -> Result<(), AcquireError> {
        let held = &self.context.held;
        let enclosing = locks.into_iter().find_map(|name| held.enclosing(name.as_ref()));
        let Some(lease) = enclosing.filter(|_| params.queues()) else { return Ok(()) };

        // A caller that retries in a loop must not starve the renewal of the enclosing lock.
        yield_now().await;

        let mut nodes = lease.reports();
        nodes.explanation.cause = Cause::Nesting;
        let quorum = self.backend.quorum_size();
        let attempt = FailedAttempt { quorum, nodes, attempts: 0, waited: Duration::ZERO };
        let error = AcquireError::Contended(attempt).held_because(|| NESTED.to_owned());
        Err(self.explain(error, lease.name()))
    }
}
