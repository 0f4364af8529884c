//! The releases of a lane: sent, answered, and sent again.

use super::{PATIENCE, RETRY_RELEASE, Worker, limits};
use crate::{
    backend::redis::{
        driver::{connection::Connection, in_flight::Call},
        protocol::{Node, Operation},
    },
    runtime::clock::due_after,
    types::{
        node::{Answer, NodeFailure, Outcome},
        owner_id::OwnerId,
    },
};

impl<N: Node> Worker<N> {
    /// Sends the releases that are due, as far as the connection and the bound allow.
    pub(super) fn send_releases(&mut self) {
        while self.connection.why_not().is_none()
            && self.calls.releases() < self.common.max_in_flight
        {
            let Some(owner) = self.ledger.next() else { break };
            self.send_release(owner);
        }
    }

    pub(super) fn send_release(&mut self, owner: OwnerId) {
        let Some(release) = self.ledger.get(owner) else { return };
        let limits = limits(self.common.patience);
        let operation = Operation::Release { key: release.key.clone(), owner };
        self.send(Call::Release { owner, limits }, operation);
    }

    pub(super) fn release_answered(&mut self, owner: OwnerId, outcome: Outcome) {
        match outcome {
            Err(NodeFailure::NoScript) => {
                self.ledger.put_back(owner);
                if let Connection::Open { link, .. } = &self.connection {
                    self.candidacy.forgot_scripts(link, PATIENCE);
                }
            }
            Err(failure @ NodeFailure::Rejected { .. }) if !failure.is_about_the_key() => {
                self.retry_releases.get_or_insert_with(|| due_after(RETRY_RELEASE));
                self.ledger.rejected(owner, failure);
            }
            Err(failure) if !failure.is_about_the_key() => self.ledger.unanswered(owner, failure),
            outcome => {
                if let (Ok(Answer::PassedOn), Some(release)) = (&outcome, self.ledger.get(owner)) {
                    self.common.courtesy.note(&release.key);
                }
                self.ledger.settle(owner, outcome);
            }
        }
        self.show_state();
    }
}
