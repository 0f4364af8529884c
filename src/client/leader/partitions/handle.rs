//! The balancer's view of a running term.
//!
//! Times are counted in the balancer's rounds, so that a pause of the whole process blames no term.

use std::{sync::Arc, time::Duration};

use tokio_util::sync::CancellationToken;

use super::{
    activity::{Activity, Progress},
    plan::INTERVAL,
};
use crate::backend::interface::Lease;

pub(super) struct Handle {
    lease: Arc<dyn Lease>,
    pub(super) stop: CancellationToken,
    /// Cancelled when the guard is dropped.
    pub(super) ended: CancellationToken,
    pub(super) activity: Arc<Activity>,
    pub(super) has_warned: bool,
    observed: Progress,
    blocked_for: Duration,
    stopping_for: Duration,
}

impl Handle {
    /// The term is told to stop when `draining` is cancelled.
    pub(super) fn new(lease: Arc<dyn Lease>, draining: &CancellationToken) -> Self {
        Self {
            lease,
            stop: draining.child_token(),
            ended: CancellationToken::new(),
            activity: Arc::default(),
            has_warned: false,
            observed: Progress::default(),
            blocked_for: Duration::ZERO,
            stopping_for: Duration::ZERO,
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.lease.loss().reason().is_some()
    }

    /// Whether a shutdown has cancelled the work.
    pub(super) fn is_interrupted(&self) -> bool {
        self.lease.loss().is_interrupted()
    }

    /// Resolves when the work has ended, or its lock is lost.
    pub(super) async fn work_ended(&self) {
        self.lease.loss().listeners().ended.cancelled().await;
    }

    pub(super) fn has_started(&self) -> bool {
        self.observed.has_started()
    }

    /// Records that a round has passed.
    pub(super) fn observe(&mut self, elapsed: Duration) {
        let is_stuck = self.activity.is_stuck_since(self.observed);
        self.observed = self.activity.progress();
        self.blocked_for =
            if is_stuck { self.blocked_for.saturating_add(elapsed) } else { Duration::ZERO };

        if self.stop.is_cancelled() {
            self.stopping_for = self.stopping_for.saturating_add(elapsed);
        }
    }

    /// How long the work has run without yielding or checking its signal, or has waited to start.
    pub(super) fn blocked_for(&self) -> Duration {
        self.blocked_for
    }

    /// Whether the term should have been cancelled a round ago, but still has its lock.
    pub(super) fn is_overdue(&self, drain_timeout: Duration) -> bool {
        self.stopping_for > drain_timeout.saturating_add(INTERVAL)
    }
}
