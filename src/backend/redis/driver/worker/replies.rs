//! Handles the end of each request: its reply, its timeout, or the loss of its connection.

use tokio::time::Instant;

use super::{REPLY_TIMEOUT, Worker};
use crate::{
    backend::redis::{
        driver::in_flight::{Call, CallEnd, LockRequest},
        safety::Reply,
    },
    types::{ErrorCode, NodeFailure},
};

impl Worker {
    /// Handles a reply, and the others of its batch.
    pub(super) fn received(&mut self, call: Call, end: CallEnd) {
        let mut next = Some((call, end));
        while let Some((call, end)) = next {
            match end {
                CallEnd::Reply(reply) => self.answered(call, reply),
                CallEnd::BatchRefused => self.resend(call),
            }
            next = self.calls.next_received();
        }
        self.publish_state();
    }

    /// Handles the outcome of a call: completes the call, and replaces the connection if the outcome shows
    /// that it is unusable.
    pub(super) fn answered(&mut self, call: Call, reply: Reply) {
        // 1. Update the connection. `lose_link` closes it and starts reconnecting.
        match reply.outcome() {
            // The connection works, so reset the reconnection backoff.
            Ok(_) => self.failures = 0,
            Err(NodeFailure::Disconnected { cause }) => self.lose_link(&cause.clone()),
            // The server is a replica, as after a failover. Reconnecting may reach the new master.
            Err(NodeFailure::Rejected { message })
                if ErrorCode::of(message) == Some(ErrorCode::ReadOnly) =>
            {
                self.lose_link(&message.clone());
            }
            Err(_) => {}
        }

        // 2. Complete the call. If a release or probe has timed out, `retire_link` reconnects, but can keep
        //    the old connection open for late replies to renewals.
        let timed_out = matches!(reply.outcome(), Err(NodeFailure::Timeout { .. }));
        match call {
            Call::LockRequest(request) => self.request_completed(request, reply),
            Call::Release { owner, limits } => {
                self.adapt_release_window(owner, limits);
                self.release_answered(owner, reply.into_outcome());
                if timed_out {
                    self.retire_link();
                }
            }
            Call::Probe { .. } if timed_out => self.retire_link(),
            // The node has answered the probe, so it has executed all earlier commands. If the probe failed
            // with its connection instead, `mark_responsive` does nothing.
            Call::Probe { .. } => self.mark_responsive(),
        }

        // 3. Releases in flight are limited, so a completed one may make room for the next.
        self.send_releases();
    }

    /// Resends an operation that is known not to have executed.
    pub(super) fn resend(&mut self, call: Call) {
        match call {
            // The request would execute after the call that superseded it.
            Call::LockRequest(request) if self.is_superseded(&request) => {
                request.fail(LockRequest::CANCELLED);
            }
            Call::LockRequest(request) => self.request(request),
            Call::Release { owner, .. } => self.send_release(owner),
            Call::Probe { .. } => self.send_probe(),
        }
    }

    /// Fails the calls that have timed out. Their late replies are ignored.
    pub(super) fn end_calls(&mut self) {
        for call in self.calls.end(Instant::now()) {
            let timeout = NodeFailure::Timeout { after: REPLY_TIMEOUT };
            let reply = match &call {
                Call::LockRequest(request) => request.inner.fail(timeout),
                Call::Release { .. } | Call::Probe { .. } => {
                    Reply::unrecorded(self.admission.gate.node(), Err(timeout))
                }
            };
            self.answered(call, reply);
        }
        self.publish_state();
    }

    /// Aborts the calls of a lost connection. Lock requests are deferred for a retry unless they
    /// have been superseded.
    pub(super) fn abort_calls(&mut self, failure: &NodeFailure) {
        for call in self.calls.take() {
            match call {
                Call::LockRequest(request)
                    if self.is_superseded(&request) || !request.may_run_twice() =>
                {
                    request.fail(failure.clone());
                }
                Call::LockRequest(request) => {
                    let request = LockRequest { may_have_run: true, ..*request };
                    self.defer(request, "the connection was lost before the reply");
                }
                Call::Release { owner, .. } => {
                    self.pending_releases.unanswered(owner, failure.clone());
                }
                Call::Probe { .. } => {}
            }
        }
    }
}
