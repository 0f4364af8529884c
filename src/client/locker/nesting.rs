//! Refuses a wait for a lock under which the caller already runs.

use std::time::Duration;

use tokio::task::yield_now;

use super::Locker;
use crate::{
    client::guard::Guard,
    types::{AcquireError, FailedAttempt, LockParams, explanation::Cause},
};

const NESTED: &str = "the calling code already runs under this lock, which is not reentrant; pass \
                      its guard down, or release it first";
const NESTED_IN_READER: &str = "the calling code already runs under this lock as a reader, which cannot \
                                become a writer; acquire it as a writer first, and downgrade it";
const NESTED_READER: &str = "the calling code already runs under this lock as a reader, and cannot \
                             wait behind a writer or a full lock; pass its guard down";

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
        let cause = if lease.is_reader() { NESTED_IN_READER } else { NESTED };
        let error = AcquireError::Contended(attempt).held_because(|| cause.to_owned());
        Err(self.explain(error, lease.name()))
    }

    /// Acquires a lock as a reader, for a caller that runs under another reader of it.
    pub(in crate::client) async fn acquire_nested_reader<G: Guard>(
        &self,
        name: &str,
        params: LockParams,
    ) -> Result<G, AcquireError> {
        // Any writer ahead in the queue is waiting for the enclosing reader.
        let params = LockParams { may_queue: false, ..params };
        let mut error = match self.acquire_with_params(name, &params).await {
            Err(error) if error.is_contended() => error,
            result => return result,
        };

        yield_now().await;
        if let Some(attempt) = error.attempt_mut() {
            attempt.nodes.explanation.cause = Cause::Nesting;
        }
        Err(error.held_because(|| NESTED_READER.to_owned()))
    }
}
