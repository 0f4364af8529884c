//! The methods that the workload calls and version 0.1.3 lacks. `build` adds them to that version.
#![allow(warnings, reason = "not part of any release")]

use tokio_util::sync::CancellationToken;

use crate::{AcquireError, FencingToken, JobError, LockGuard, Locker};

impl LockGuard {
    /// Version 0.1.3 does not promise to stop spawned work, so the work stops at once.
    pub fn cancellation_token(&self) -> CancellationToken {
        let token = CancellationToken::new();
        token.cancel();
        token
    }

    /// The workload calls this in `once`, which has no token in version 0.1.3.
    pub fn fencing_token(&self) -> Option<FencingToken> {
        None
    }
}

impl Locker {
    /// The workload calls this only on names that are free.
    pub async fn try_run<T, E: From<crate::RunError>>(
        &self,
        name: &str,
        body: impl AsyncFnOnce(&crate::FencedGuard) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        self.run(name, body).await.map(Some)
    }

    pub async fn cancel_job_trigger(&self, _name: &str) -> Result<bool, JobError> {
        unreachable!("a released client is never the operator")
    }

    pub async fn remove_job(&self, _name: &str) -> Result<bool, AcquireError> {
        unreachable!("a released client is never the operator")
    }
}
