//! Handles the end of each request: its reply, its timeout, or the loss of its connection.

use tokio::time::Instant;

use super::{REPLY_TIMEOUT, Worker};
use crate::{
    backend::redis::{
        driver::in_flight::{Call, LockRequest},
        protocol::Node,
    },
    types::node::{NodeFailure, Outcome},
};

impl<N: Node> Worker<N> {
    pub(super) fn answered(&mut self, call: Call, outcome: Outcome) {
        match &outcome {
            Ok(_) => self.failures = 0,
            Err(NodeFailure::Disconnected { cause }) => self.lose_link(&cause.clone()),
            // The address of a deployment may lead to another master by now.
            Err(NodeFailure::Rejected { message }) if message.starts_with("READONLY") => {
                self.lose_link(&message.clone());
            }
            Err(_) => {}
        }
        let timed_out = matches!(outcome, Err(NodeFailure::Timeout { .. }));
        match call {
            Call::LockRequest(request) => self.request_completed(request, outcome),
            Call::Release { owner, .. } => {
                self.release_answered(owner, outcome);
                if timed_out {
                    self.retire_link();
                }
            }
            Call::Probe { .. } if timed_out => self.retire_link(),
            // An answer in step: all that was sent before has been executed.
            Call::Probe { .. } => self.mark_responsive(),
        }
        self.send_releases();
    }

    /// Asks again for an operation that was certainly not executed.
    pub(super) fn resend(&mut self, call: Call) {
        match call {
            // It would run after its release.
            Call::LockRequest(request) if self.is_over(&request) => {
                request.answer(Err(NodeFailure::NoScript));
            }
            Call::LockRequest(request) => self.request(request),
            Call::Release { owner, .. } => self.send_release(owner),
            Call::Probe { .. } => self.send_probe(),
        }
    }

    /// Ends the calls that have had their time. What still comes of them is not heard.
    pub(super) fn end_calls(&mut self) {
        for call in self.calls.end(Instant::now()) {
            self.answered(call, Err(NodeFailure::Timeout { after: REPLY_TIMEOUT }));
        }
    }

    /// The connection has ended: nobody will answer what is in flight. The votes are held back, but for those whose
    /// owners have given them back.
    pub(super) fn abort_calls(&mut self, failure: &NodeFailure) {
        for call in self.calls.take() {
            match call {
                // A waiter asks again by itself.
                Call::LockRequest(request)
                    if self.is_over(&request) || request.waits().is_some() =>
                {
                    request.answer(Err(failure.clone()));
                }
                Call::LockRequest(request) => {
                    self.deferred.push(LockRequest { may_have_run: true, ..request });
                }
                Call::Release { owner, .. } => {
                    self.pending_releases.unanswered(owner, failure.clone());
                }
                Call::Probe { .. } => {}
            }
        }
    }
}
