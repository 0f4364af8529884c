//! Sends and retries releases.

use super::{REPLY_TIMEOUT, RETRY_RELEASE, Worker, limits};
use crate::{
    backend::redis::{
        driver::{connection::Connection, in_flight::Call},
        protocol::{Node, Operation},
    },
    runtime::due_after,
    types::{Answer, NodeFailure, Outcome, OwnerId, millis},
};

impl<N: Node> Worker<N> {
    /// Sends queued releases while the node is available, up to the in-flight limit.
    pub(super) fn send_releases(&mut self) {
        while self.connection.unavailable().is_none()
            && self.calls.releases() < self.common.max_in_flight
        {
            let Some(owner) = self.pending_releases.next() else { break };
            self.send_release(owner);
        }
    }

    pub(super) fn send_release(&mut self, owner: OwnerId) {
        let Some(release) = self.pending_releases.get(owner) else { return };
        let limits = limits(self.common.release_timeout);
        let key = release.key.clone();
        let operation =
            match release.undo_until.map(|until| millis(until.since(self.admission.now()))) {
                Some(keep_ms @ 1..) => Operation::Undo { key, owner, keep_ms },
                _ => Operation::Release { key, owner },
            };
        self.send(Call::Release { owner, limits }, operation);
    }

    pub(super) fn release_answered(&mut self, owner: OwnerId, outcome: Outcome) {
        match outcome {
            Err(NodeFailure::NoScript) => {
                self.pending_releases.requeue(owner);
                if let Connection::Open { link, .. } = &self.connection {
                    self.admission.scripts_missing(link, REPLY_TIMEOUT);
                }
            }
            Err(failure @ NodeFailure::Rejected { .. }) if !failure.is_key_error() => {
                self.retry_releases.get_or_insert_with(|| due_after(RETRY_RELEASE));
                self.pause.failed(&self.common.random);
                self.writability.failed(&failure);
                self.pending_releases.rejected(owner, failure);
            }
            // The release ran on a node that had lost the key with its other data.
            Err(NodeFailure::NotAdmitted { .. }) => {
                let why = "it has lost its data in a restart, flush or failover".to_owned();
                self.pending_releases.settle(owner, Err(NodeFailure::NotAdmitted { why }));
            }
            Err(failure) if !failure.is_key_error() => {
                self.pending_releases.unanswered(owner, failure);
            }
            outcome => {
                if let (Ok(Answer::PassedOn), Some(release)) =
                    (&outcome, self.pending_releases.get(owner))
                {
                    self.common.legacy_yield.note(&release.key);
                }
                self.pending_releases.settle(owner, outcome);
            }
        }
    }
}
