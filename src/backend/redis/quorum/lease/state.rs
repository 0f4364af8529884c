//! The mutable state of a lease. Its phase and validity are in the claim's [`LeaseState`].

use crate::{
    backend::redis::{
        quorum::{claim::Claim, round::Round},
        safety::{LeasePhase, LeaseState, Reply},
    },
    runtime::Moment,
    types::{NodeFailure, NodeOutcome},
};

#[derive(Debug)]
pub(super) struct State {
    pub(super) claim: Claim,
    /// The replies to the release, until a caller awaits them.
    pub(super) release_round: Option<Round>,
    /// Whether the replies that arrived after the grant have been processed.
    pub(super) is_settled: bool,
    /// The lease's time in the watchdog's schedule.
    pub(super) scheduled: Option<Moment>,
}

impl State {
    pub(super) fn new(claim: Claim) -> Self {
        Self { claim, release_round: None, is_settled: false, scheduled: None }
    }

    pub(super) fn lease(&self) -> &LeaseState {
        self.claim.lease()
    }

    pub(super) fn has_expired(&self) -> bool {
        self.lease().has_expired(self.claim.now())
    }

    /// Returns the time, if the lease has neither ended nor expired by then.
    pub(super) fn now_if_valid(&self) -> Option<Moment> {
        let now = self.claim.now();
        self.lease().is_valid(now).then_some(now)
    }

    /// Lets a node's reply to a renewal change its vote, and returns the outcome for the round.
    ///
    /// A confirmation that came after the vote expired counts as a timeout, so that the round of a
    /// valid lease waits for another node.
    pub(super) fn record_renewal(&mut self, reply: &Reply) -> NodeOutcome {
        let now = self.claim.now();
        self.claim.lease_mut().record_renewal(reply, now);

        let outcome = NodeOutcome::from(reply.outcome().clone());
        let is_late = outcome.is_done() && self.lease().votes().until(reply.node()) <= now;
        if is_late && self.lease().is_valid(now) {
            return NodeOutcome::Failed(NodeFailure::Timeout { after: now.since(reply.sent()) });
        }
        outcome
    }

    /// Logs the outcome of a renewal on a node, and records what it means for the release.
    pub(super) fn note_renewal(&mut self, index: usize, outcome: &NodeOutcome) {
        match outcome {
            NodeOutcome::Pending => return,
            NodeOutcome::Answered(_) => self.claim.votes.renewal_answered(index),
            NodeOutcome::Failed(failure) => {
                if !failure.may_have_run() {
                    self.claim.votes.renewal_not_sent(index);
                }
            }
        }

        // The release of the keys cancels the outstanding renewals, which is no fault of the node.
        let has_keys = matches!(self.lease().phase(), LeasePhase::Held | LeasePhase::Lost);
        if has_keys && !outcome.is_done() {
            tracing::debug!(
                lock = self.claim.key().as_str(),
                node = %self.claim.quorum().node_name(index),
                cause = %outcome,
                "renewal failed on a node"
            );
        }
    }

    /// Ends a held lease as lost. The caller must signal the loss once it has unlocked the state.
    pub(super) fn lose(&mut self) {
        self.claim.lease_mut().lose();
    }

    /// Releases the keys, unless the lease is already released.
    pub(super) fn release_keys(&mut self) {
        if self.lease().is_released() {
            return;
        }
        if self.lease().is_lost() {
            tracing::debug!(lock = self.claim.key().as_str(), "releasing the keys of a lost lock");
        }
        self.release_round = Some(self.claim.release());
    }
}
