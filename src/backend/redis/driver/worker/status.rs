//! Computes and publishes the node's user-visible state.

use tokio::time::Instant;

use super::Worker;
use crate::backend::{
    redis::driver::connection::Connection,
    status::{Cause, NodeState},
};

/// Whether the node counts towards [`is_ready`](crate::Locker::is_ready).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Readiness {
    Voting,
    /// The node has stopped voting because its replies are late, but they have kept arriving.
    SlowUntil(Instant),
    Unready,
}

impl Readiness {
    pub(super) fn slow_until(self) -> Option<Instant> {
        if let Self::SlowUntil(until) = self { Some(until) } else { None }
    }
}

impl Worker {
    /// Whether the node is expected to be available shortly: the first reconnection attempt, or a
    /// new connection's first inspection, is in progress.
    pub(super) fn is_opening(&self) -> bool {
        match &self.connection {
            Connection::Connecting { outage, .. } => !outage.is_down,
            Connection::Open { .. } => self.admission.awaits_inspection(),
        }
    }

    pub(super) fn state(&self) -> NodeState {
        match &self.connection {
            Connection::Connecting { outage, .. } => {
                NodeState::Unreachable { cause: outage.cause.clone() }
            }
            Connection::Open { probe_again: Some(_), .. } => NodeState::Unresponsive,
            Connection::Open { .. } => self.responsive_state(),
        }
    }

    /// Returns the state of a node that is connected and replies in time.
    fn responsive_state(&self) -> NodeState {
        let node_state = self.admission.node_state();
        if *node_state == NodeState::Voting
            && let Some(unwritable) = self.writability.state()
        {
            return unwritable;
        }

        // A missing ACL permission or a loading server also keeps releases pending, and only the
        // admission state names that cause.
        let is_refused = matches!(node_state, NodeState::Refused { .. });
        if is_refused || node_state.is_loading() || self.pending_releases.caught_up() {
            node_state.clone()
        } else {
            NodeState::CatchingUp
        }
    }

    fn readiness_in(&self, state: &NodeState) -> Readiness {
        if *state == NodeState::Voting {
            return Readiness::Voting;
        }
        let is_late = match self.readiness {
            Readiness::Voting => *state == NodeState::Unresponsive,
            Readiness::SlowUntil(_) => {
                matches!(state, NodeState::Unresponsive | NodeState::CatchingUp)
            }
            Readiness::Unready => false,
        };
        if !is_late || *self.admission.node_state() != NodeState::Voting {
            return Readiness::Unready;
        }
        let until = self.calls.pulse.replying_until(self.common.unresponsive_after, Instant::now());
        until.map_or(Readiness::Unready, Readiness::SlowUntil)
    }

    pub(super) fn publish_state(&mut self) {
        let mut state = self.state();
        // A quarantine neither begins nor ends while the marker cannot be written.
        if matches!(state, NodeState::Quarantined { .. }) {
            state = self.writability.state().unwrap_or(state);
        }

        self.readiness = self.readiness_in(&state);
        let cause = match self.admission.cause() {
            Some(cause) if state == *self.admission.node_state() => Some(cause),
            _ => self.readiness.slow_until().map(|_| Cause::Slow),
        };
        self.status_sender.publish_with(
            &state,
            cause,
            self.admission.replicas(),
            self.is_opening(),
        );
    }
}
