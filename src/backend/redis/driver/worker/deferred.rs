//! Holds the requests that wait for a reconnection or an admission step.

use tokio::time::Instant;

use super::Worker;
use crate::{
    backend::redis::driver::in_flight::LockRequest,
    types::{NodeFailure, OwnerId},
};

impl Worker {
    pub(super) fn defer(&mut self, request: LockRequest, cause: &str) {
        tracing::debug!(node = %self.node.name(), lock = request.key(), cause, "request deferred");
        self.deferred.push(request);
    }

    pub(super) fn retry_deferred(&mut self) {
        for request in std::mem::take(&mut self.deferred) {
            self.request(Box::new(request));
        }
    }

    /// Returns the earliest deadline of any deferred request or unconfirmed reply.
    pub(super) fn deferred_deadline(&self) -> Option<Instant> {
        let deferred = self.deferred.iter().map(|request| request.deadline);
        deferred.chain(self.confirmations.deadlines()).min()
    }

    /// Fails the deferred requests and unconfirmed replies whose deadline has passed.
    pub(super) fn expire_deferred(&mut self) {
        let now = Instant::now();
        self.confirmations.expire(now);
        let expired = self.take_deferred(|request| request.deadline <= now);

        // A timeout while waiting for an admission step also indicates an unresponsive node.
        if expired.iter().any(|request| request.timeout >= self.common.unresponsive_after) {
            self.suspect("a deferred request timed out");
        }
        for request in expired {
            // A `Timeout` may have run, so it would add a release to the backlog of a slow node.
            let after = request.timeout;
            let failure = if self.was_slow {
                NodeFailure::Unresponsive
            } else {
                NodeFailure::Timeout { after }
            };
            self.expire_unsent(request, failure);
        }
    }

    /// Fails a request whose deadline passed while it was queued or deferred.
    pub(super) fn expire_unsent(&self, request: LockRequest, failure: NodeFailure) {
        let lock = request.key();
        let after = request.timeout;
        tracing::debug!(node = %self.node.name(), lock, ?after, "request timed out in the client");
        request.fail(failure);
    }

    pub(super) fn fail_deferred(&mut self, failure: &NodeFailure) {
        for request in std::mem::take(&mut self.deferred) {
            request.fail(failure.clone());
        }
    }

    /// Fails the deferred requests of an owner that has released its lock.
    pub(super) fn cancel_deferred(&mut self, owner: OwnerId) {
        for request in self.take_deferred(|request| request.has_owner(owner)) {
            request.fail(LockRequest::CANCELLED);
        }
    }

    /// Removes and returns the matching requests, in order.
    fn take_deferred(&mut self, matches: impl Fn(&LockRequest) -> bool) -> Vec<LockRequest> {
        let (taken, rest) = std::mem::take(&mut self.deferred).into_iter().partition(matches);
        self.deferred = rest;
        taken
    }
}
