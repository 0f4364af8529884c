//! The states of the [admission](super::admission) state machine.

use crate::backend::{
    redis::{protocol::Marker, safety::admission::Refusal},
    status::{Cause, NodeState},
};

/// Whether the node may vote on this connection.
pub(super) enum Phase {
    /// The connection's first inspection is pending.
    Uninspected,
    /// The node rejected the latest step. Only an inspection leads to the next one.
    Rejected(NodeState),
    /// The node is unused, and too few of the others are usable.
    AwaitingQuorum(NodeState),
    /// The node is joining, quarantined or refused.
    Excluded {
        state: NodeState,
        /// The cause of `state`, if callers must distinguish it.
        cause: Option<Cause>,
    },
    /// The node is reported as voting, but votes are deferred until its marker is confirmed. A client
    /// that only inspects gets no further than this.
    Rechecking,
    /// The node is admitted.
    Voting {
        /// The marker to write before the next vote, while a fleet reset watches for running clients.
        unwatched: Option<Box<Marker>>,
    },
}

impl Phase {
    /// Returns the phase of a node that may not vote, possibly because of a `refusal`.
    pub(super) fn excluded(state: NodeState, refusal: Option<&Refusal>) -> Self {
        let cause = matches!(refusal, Some(Refusal::Replica)).then_some(Cause::Replica);
        Self::Excluded { state, cause }
    }

    /// Returns the state that is reported for this phase.
    pub(super) fn node_state(&self) -> &NodeState {
        match self {
            Self::Uninspected => &NodeState::Joining,
            Self::Rejected(state) | Self::AwaitingQuorum(state) | Self::Excluded { state, .. } => {
                state
            }
            Self::Rechecking | Self::Voting { .. } => &NodeState::Voting,
        }
    }
}
