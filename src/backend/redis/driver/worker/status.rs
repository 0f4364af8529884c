//! Computes and publishes the node's user-visible state.

use super::Worker;
use crate::backend::{
    redis::{driver::connection::Connection, protocol::Node},
    status::NodeState,
};

impl<N: Node> Worker<N> {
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

    pub(super) fn publish_state(&self) {
        let mut state = self.state();
        // A quarantine neither begins nor ends while the marker cannot be written.
        if matches!(state, NodeState::Quarantined { .. }) {
            state = self.writability.state().unwrap_or(state);
        }

        let cause = match self.admission.cause() {
            Some(cause) if state == *self.admission.node_state() => Some(cause),
            _ => None,
        };
        self.status_sender.publish_with(
            &state,
            cause,
            self.admission.replicas(),
            self.is_opening(),
        );
    }
}
