//! Decides whether a call waits for its release.

use super::Locker;
use crate::client::guard::LockGuard;

impl Locker {
    /// Waiting is the only backpressure on releases, so a client with a backlog waits in any case.
    pub(in crate::client) fn awaits_release(&self, guard: &LockGuard) -> bool {
        !self.context.defaults.release_in_background || self.has_backlog(guard.resource())
    }

    /// A node's backlog does not count while a quorum of the others keeps up.
    fn has_backlog(&self, name: &str) -> bool {
        let backend = self.backend_for(name);
        let nodes = backend.nodes();
        let limit = self.backend.max_fan_out().saturating_mul(2);
        if nodes.iter().all(|node| node.pending_releases() < limit) {
            return false;
        }

        let keeping_up = nodes.iter().filter(|node| node.pending_releases() < limit);
        keeping_up.filter(|node| node.is_voting()).count() < self.backend.quorum_size()
    }
}
