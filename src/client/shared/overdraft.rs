//! Keeps calls that take several locks within the client's limit on held locks.
//!
//! Only a call's first lock waits for [headroom](crate::backend::limits::headroom), because partial sets
//! could otherwise wait for each other. A burst of calls can all pass that point, and then take more
//! locks than the client can renew. Shortly before that, only one set may therefore proceed, and the
//! others release their locks and start over.

use std::{
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
    time::Duration,
};

use tokio::sync::OwnedSemaphorePermit;

use crate::{
    client::{guard::LockGuard, locker::Locker},
    types::{AcquireError, FailedAttempt, LockParams, NodeOutcome},
};

/// The permission to exceed the limit, which a set keeps until its release.
#[derive(Debug, Default)]
pub(super) struct Overdraft(Option<OwnedSemaphorePermit>);

// `AllGuard` has these traits, and a panic cannot leave a permit half-updated.
impl UnwindSafe for Overdraft {}
impl RefUnwindSafe for Overdraft {}

impl Overdraft {
    /// Fails if the set that has just got its `latest` lock must start over.
    pub(super) fn check(
        &mut self,
        locker: &Locker,
        latest: &LockGuard,
        params: &LockParams,
    ) -> Result<(), AcquireError> {
        let Err(cause) = locker.backend_for(latest.resource()).headroom().check_overdraft(params)
        else {
            return Ok(());
        };
        if self.0.is_none() {
            self.0 = Arc::clone(&locker.overdraft).try_acquire_owned().ok();
        }
        if self.0.is_some() {
            return Ok(());
        }

        let mut nodes = latest.nodes();
        for node in &mut nodes.reports {
            node.outcome = NodeOutcome::Failed(cause.clone());
        }
        let quorum = locker.backend.quorum_size();
        let attempt = FailedAttempt { quorum, nodes, attempts: 1, waited: Duration::ZERO };
        Err(locker.explain(AcquireError::NoQuorum(attempt), latest.resource()))
    }
}

impl Locker {
    /// Waits up to `limit` until the client can renew another lock like `name`.
    pub(super) async fn has_headroom_within(&self, name: &str, limit: Duration) -> bool {
        self.backend_for(name).headroom().opens_by(name, self.clock.now().plus(limit)).await
    }
}
