//! The mutable state of a lease, and the transitions between its [phases](super).

use crate::{
    backend::redis::quorum::{claim::Claim, round::Round},
    runtime::Moment,
    types::{LockParams, NodeOutcome, validity::valid_until},
};

#[derive(Debug)]
pub(super) enum LeasePhase {
    /// The lock may be renewed until its validity ends.
    Held,
    /// The lock is lost, but keeps its keys (invariant 3).
    Lost,
    /// The keys are being replaced with a detached lock.
    Detaching,
    /// A release is queued for every node that may have the key.
    Released {
        was_lost: bool,
        /// The replies, until a caller awaits them. Boxed to keep held leases small.
        round: Option<Box<Round>>,
    },
}

#[derive(Debug)]
pub(super) struct State {
    phase: LeasePhase,
    pub(super) claim: Claim,
    pub(super) valid_until: Moment,
    /// When `max_hold` is reached.
    pub(super) hold_until: Moment,
    /// Whether the replies that arrived after the grant have been processed.
    pub(super) is_settled: bool,
    /// The lease's time in the watchdog's schedule.
    pub(super) scheduled: Option<Moment>,
}

impl State {
    pub(super) fn held(claim: Claim, valid_until: Moment, hold_until: Moment) -> Self {
        Self {
            phase: LeasePhase::Held,
            claim,
            valid_until: valid_until.min(hold_until),
            hold_until,
            is_settled: false,
            scheduled: None,
        }
    }

    pub(super) fn phase(&self) -> &LeasePhase {
        &self.phase
    }

    /// Whether the lease has not ended. Its validity may have expired unnoticed.
    pub(super) fn is_held(&self) -> bool {
        matches!(self.phase, LeasePhase::Held)
    }

    pub(super) fn is_lost(&self) -> bool {
        matches!(self.phase, LeasePhase::Lost | LeasePhase::Released { was_lost: true, .. })
    }

    pub(super) fn is_released(&self) -> bool {
        matches!(self.phase, LeasePhase::Released { .. })
    }

    pub(super) fn has_expired(&self) -> bool {
        self.claim.now() >= self.valid_until
    }

    /// Whether the lease has neither ended nor expired.
    pub(super) fn is_valid(&self) -> bool {
        self.is_held() && !self.has_expired()
    }

    /// Like [`is_valid`](Self::is_valid), but returns the time of the check, which dates a renewal.
    pub(super) fn now_if_valid(&self) -> Option<Moment> {
        let now = self.claim.now();
        (self.is_held() && now < self.valid_until).then_some(now)
    }

    /// Records a node's reply to a renewal sent at `started`. A failure leaves its vote unchanged.
    pub(super) fn note_renewal(
        &mut self,
        index: usize,
        outcome: &NodeOutcome,
        started: Moment,
        params: LockParams,
    ) {
        match outcome {
            NodeOutcome::Pending => {}
            NodeOutcome::Answered(_) if outcome.is_done() => {
                self.claim.renewed(index, Some(valid_until(started, params.ttl, params.drift)));
            }
            NodeOutcome::Answered(_) => {
                self.log_failed_renewal(index, outcome);
                self.claim.renewed(index, None);
            }
            NodeOutcome::Failed(failure) => {
                self.log_failed_renewal(index, outcome);
                if !failure.may_have_run() {
                    self.claim.votes.renewal_not_sent(index);
                }
            }
        }
    }

    fn log_failed_renewal(&self, index: usize, cause: &NodeOutcome) {
        // The release of the keys cancels the outstanding renewals, which is no fault of the node.
        if matches!(self.phase, LeasePhase::Held | LeasePhase::Lost) {
            tracing::debug!(
                lock = self.claim.key().as_str(),
                node = %self.claim.quorum().node_name(index),
                %cause,
                "renewal failed on a node"
            );
        }
    }

    /// Extends the validity, as far as `max_hold` allows.
    pub(super) fn extend_validity(&mut self, until: Moment) {
        debug_assert!(self.is_held(), "invariant 2: an ended lease is not extended");
        debug_assert!(until >= self.valid_until, "invariant 1: validity only moves forward");
        debug_assert!(self.valid_until <= self.hold_until, "invariant 1: max_hold is respected");
        self.valid_until = until.min(self.hold_until);
    }

    /// Enters [`LeasePhase::Lost`]. The caller must signal the loss once it has unlocked the state.
    pub(super) fn lose(&mut self) {
        debug_assert!(self.is_held(), "invariant 2: a lease ends once");
        self.phase = LeasePhase::Lost;
    }

    /// Enters [`LeasePhase::Detaching`].
    pub(super) fn start_detaching(&mut self) {
        debug_assert!(self.is_held(), "invariant 2: a lease ends once");
        self.phase = LeasePhase::Detaching;
        tracing::debug!(lock = self.claim.key().as_str(), "detaching the lock");
    }

    /// Enters [`LeasePhase::Released`], unless the lease is already released.
    pub(super) fn release_keys(&mut self) {
        debug_assert_eq!(
            self.is_released(),
            self.claim.is_released(),
            "invariant 3: a lease and its keys are released together"
        );
        if self.is_released() {
            return;
        }

        let was_lost = self.is_lost();
        if was_lost {
            tracing::debug!(lock = self.claim.key().as_str(), "releasing the keys of a lost lock");
        }
        self.phase = LeasePhase::Released { was_lost, round: Some(Box::new(self.claim.release())) };
    }

    /// Returns the replies to the release, to the first caller only.
    pub(super) fn take_release_round(&mut self) -> Option<Box<Round>> {
        match &mut self.phase {
            LeasePhase::Released { round, .. } => round.take(),
            LeasePhase::Held | LeasePhase::Lost | LeasePhase::Detaching => None,
        }
    }
}
