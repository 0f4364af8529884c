//! Retries a completed lock request, or delivers its outcome.
//!
//! An *inspection* reads the node's marker and the server's state.

use super::{REPLY_TIMEOUT, Worker};
use crate::{
    backend::redis::{
        driver::{
            connection::Connection,
            in_flight::{Call, LockRequest},
        },
        protocol::{HandedOver, Operation},
        safety::{Cleared, Reply},
    },
    runtime::due_after,
    types::{Answer, NodeFailure, Outcome, OwnerId},
};

impl Worker {
    /// Updates the node's state from the outcome, and then repeats or finishes the request.
    pub(super) fn request_completed(&mut self, mut request: Box<LockRequest>, reply: Reply) {
        let outcome = reply.outcome();
        let has_writability_changed = self.writability.answered(request.operation(), outcome);
        if has_writability_changed {
            // The node has started or stopped refusing writes. Publish that first, because the caller may
            // read the state as soon as it has the outcome.
            self.publish_state();
        }

        if let Err(failure) = outcome {
            let lock = request.key();
            tracing::trace!(node = %self.node.name(), lock, cause = %failure, "request failed");

            // If the node lacks the scripts or its admission has changed, it has executed nothing, and may
            // accept the request after an inspection.
            self.inspect_after_failure(&request, failure);
            if self.may_retry_refused(&request, failure) {
                return self.request(request);
            }
            if self.may_retry_disconnected(&request, failure) {
                request.may_have_run = true;
                return self.request(request);
            }
        }

        // A renewal that finds no key needs the node's marker to distinguish a deletion from data loss. If
        // the marker is unknown, inspect the node and repeat the renewal once.
        if let Connection::Open { link, .. } = &self.connection
            && *outcome == Ok(Answer::Missing)
            && self.needs_recheck(&request)
        {
            self.admission.inspect(link, REPLY_TIMEOUT);
            let request = LockRequest { is_rechecked: true, ..*request };
            return self.defer(request, "the key is missing, and the marker is unknown");
        }

        // If a quarantined node has lost the holder's key, send a refill, which sets the key again.
        if let Some(refill) = self.reclaim(&request, outcome) {
            let lock = request.key();
            tracing::debug!(node = %self.node.name(), lock, "reclaiming a key on a quarantined node");
            // `request` remains the renewal, so a retry only refills if `reclaim` allows it again.
            return self.send(Call::LockRequest(request), refill);
        }

        self.finish_request(request, reply);
    }

    /// Starts an inspection if the failure suggests that the node has changed since the last one.
    fn inspect_after_failure(&mut self, request: &LockRequest, failure: &NodeFailure) {
        let Connection::Open { link, .. } = &self.connection else { return };
        match (failure, &request.marker_id) {
            (NodeFailure::NoScript, _) => self.admission.scripts_missing(link, REPLY_TIMEOUT),
            (NodeFailure::NotAdmitted { .. }, Some(marker_id)) => {
                self.admission.not_admitted(link, REPLY_TIMEOUT, marker_id);
            }
            // An unwritable node is already inspected regularly.
            (NodeFailure::Rejected { .. }, Some(_)) if !self.writability.is_refusing() => {
                self.admission.inspect(link, REPLY_TIMEOUT);
            }
            _ => {}
        }
    }

    /// Whether the node executed nothing, and may accept the request after an inspection.
    fn may_retry_refused(&self, request: &LockRequest, failure: &NodeFailure) -> bool {
        if !self.connection.is_open() {
            return false;
        }
        if matches!(failure, NodeFailure::NotAdmitted { .. }) {
            // Another client may have readmitted the node.
            return request.marker_id.is_some() && !self.is_superseded(request);
        }
        *failure == NodeFailure::NoScript && !self.is_superseded(request)
    }

    /// Whether the request was lost with its connection, and may be repeated on the next one.
    fn may_retry_disconnected(&self, request: &LockRequest, failure: &NodeFailure) -> bool {
        matches!(failure, NodeFailure::Disconnected { .. })
            && request.may_run_twice()
            && !self.lifecycle.is_draining()
            && self.is_opening()
            && !self.is_superseded(request)
    }

    /// Whether an extension that found no key must be repeated after an inspection. Without a marker
    /// ID, as after a rejected inspection, the driver cannot tell a deleted key from one to reclaim.
    fn needs_recheck(&self, request: &LockRequest) -> bool {
        let knows_marker = request.marker_id.is_some() && self.admission.gate.marker_id().is_some();
        request.is_extension()
            && !knows_marker
            && !request.is_rechecked
            && !self.is_superseded(request)
    }

    /// Returns the refill that restores a lost key, if this outcome of an extension allows one.
    fn reclaim(&mut self, request: &LockRequest, outcome: &Outcome) -> Option<Cleared> {
        let owner = request.operation().owner()?;
        if !request.is_extension() || !matches!(outcome, Ok(Answer::Done | Answer::Missing)) {
            return None;
        }
        if self.lifecycle.is_draining() || self.is_superseded(request) {
            return None;
        }

        if *outcome == Ok(Answer::Done) {
            // The node has the key, so a later deletion in this quarantine must stand.
            self.admission.gate.confirm(owner);
            return None;
        }

        let marker_id = request.marker_id.as_ref()?;
        self.admission.gate.reclaim(&request.inner, marker_id, self.admission.now())
    }

    /// Records and delivers the final outcome of a request.
    fn finish_request(&mut self, mut request: Box<LockRequest>, mut reply: Reply) {
        if let Some(share) = &mut request.share {
            share.measure(reply.outcome().as_ref().err());
        }
        if let Err(NodeFailure::Timeout { .. }) = reply.outcome() {
            // Report the timeout that the caller configured.
            reply = reply.fail(NodeFailure::Timeout { after: request.timeout });
            // Both branches probe the node, but only a long timeout marks it as unresponsive.
            let is_idle = self.idleness.is_idle(self.admission.now());
            if request.timeout >= self.common.unresponsive_after || is_idle {
                self.suspect("a request timed out");
            } else {
                self.probe_quietly();
            }
        }
        let outcome = reply.outcome();

        if request.operation().waiter().is_some() {
            self.waiters.replied(&reply);
        }
        if matches!(
            outcome,
            Ok(Answer::Taken { .. } | Answer::Queued { .. } | Answer::Rival { .. })
        ) {
            // With Sentinel or Cluster, inspect the node sooner, so that waiters do not stay queued on a
            // deposed master.
            self.admission.contended();
        }

        // With Sentinel or Cluster, a success only counts once the server's peers confirm that it is still
        // the master.
        if !needs_confirmation(request.operation(), outcome) {
            request.answer(reply);
        } else if self.is_recently_confirmed(request.operation()) {
            request.answer(reply.confirmed(Ok(())));
        } else {
            let LockRequest { deadline, timeout, .. } = *request;
            self.confirmations.deliver(&self.connection, deadline, timeout, |confirmed| {
                request.answer(reply.confirmed(confirmed));
            });
        }
    }

    fn is_recently_confirmed(&self, operation: &Operation) -> bool {
        let Connection::Open { link, .. } = &self.connection else { return false };
        let latest_round = || Some((self.admission.now(), link.confirmation_age()?));
        self.admission.gate.may_reuse(operation, latest_round)
    }

    /// Notifies an owner of a hand-off, or of a forced release, which `wake.lua` gives the number 0.
    pub(super) fn handed_over(&mut self, lock: HandedOver) {
        if lock.number == 0 {
            return self.wake(lock.owner);
        }
        let hand_off = self.waiters.handed_over(lock, self.admission.now(), self.common.drift);
        let Some((reply_to, reply)) = hand_off else { return };

        let notify = |confirmed| reply_to.deliver(reply.confirmed(confirmed));
        let deadline = due_after(REPLY_TIMEOUT);
        self.confirmations.deliver(&self.connection, deadline, REPLY_TIMEOUT, notify);
    }

    /// Reports that the key has no time left, so that the owner repeats its request. A request that
    /// is still in flight needs no repetition.
    fn wake(&self, owner: OwnerId) {
        if let Some((reply_to, reply)) = self.waiters.wake(owner) {
            reply_to.clone().deliver(reply);
        }
    }
}

/// Whether the outcome only counts if the server is still the master.
fn needs_confirmation(operation: &Operation, outcome: &Outcome) -> bool {
    match outcome {
        Ok(Answer::Done | Answer::Counted(_)) => true,
        // A deposed master lacks the tickets that its successor has issued.
        Ok(Answer::Missing) => matches!(operation, Operation::Resume { .. }),
        _ => false,
    }
}
