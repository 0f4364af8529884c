//! The changes of the nodes' states, as one connected client observes them.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use quorumlock::NodeState;

/// The node states that an operator needs to distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Voting,
    Unresponsive,
    Unreachable,
    Quarantined,
    Refused,
    Unwritable,
}

impl State {
    /// Returns `None` for the brief states between two others, and during startup and shutdown.
    #[allow(clippy::wildcard_enum_match_arm, reason = "`NodeState` is not exhaustive")]
    fn of(state: &NodeState) -> Option<Self> {
        match state {
            NodeState::Voting => Some(Self::Voting),
            NodeState::Unresponsive => Some(Self::Unresponsive),
            NodeState::Unreachable { .. } => Some(Self::Unreachable),
            NodeState::Quarantined { .. } => Some(Self::Quarantined),
            NodeState::Refused { .. } => Some(Self::Refused),
            NodeState::Unwritable { .. } => Some(Self::Unwritable),
            _ => None,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Voting => "voting",
            Self::Unresponsive => "unresponsive",
            Self::Unreachable => "unreachable",
            Self::Quarantined => "quarantined",
            Self::Refused => "refused",
            Self::Unwritable => "unwritable",
        }
    }
}

/// A period in which a node did not vote, for one reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeFault {
    /// The node's position in the configuration.
    pub(super) node: usize,
    pub(super) state: State,
    pub(super) period: Range<Duration>,
}

#[derive(Default)]
pub(super) struct Nodes {
    /// The state of each node that does not vote, and when it began.
    failing: BTreeMap<usize, (State, Duration)>,
    ended: Vec<NodeFault>,
}

impl Nodes {
    /// Records a node's state, and returns it if it has changed.
    pub(super) fn record(
        &mut self,
        node: usize,
        state: &NodeState,
        now: Duration,
    ) -> Option<State> {
        let state = State::of(state)?;
        let previous = self.failing.get(&node).map_or(State::Voting, |(state, _)| *state);
        if state == previous {
            return None;
        }

        if let Some((state, since)) = self.failing.remove(&node) {
            self.ended.push(NodeFault { node, state, period: since..now });
        }
        if state != State::Voting {
            self.failing.insert(node, (state, now));
        }
        Some(state)
    }

    /// Returns the number of nodes that do not vote.
    pub(super) fn failing(&self) -> usize {
        self.failing.len()
    }

    /// Returns all faults, including the current ones.
    pub(super) fn faults(&self, now: Duration) -> Vec<NodeFault> {
        let mut faults = self.ended.clone();
        for (&node, &(state, since)) in &self.failing {
            faults.push(NodeFault { node, state, period: since..now });
        }
        faults
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_kind_of_state_is_a_change() {
        let quarantined = |why: &str| NodeState::Quarantined { until: None, why: why.into() };
        let mut nodes = Nodes::default();
        for (second, state, change) in [
            (0, NodeState::Connecting, None),
            (1, NodeState::Voting, None),
            (2, quarantined("a"), Some(State::Quarantined)),
            (3, NodeState::Joining, None),
            (4, quarantined("b"), None),
            (5, NodeState::Voting, Some(State::Voting)),
            (6, NodeState::ShutDown, None),
        ] {
            assert_eq!(nodes.record(1, &state, Duration::from_secs(second)), change);
        }

        let period = Duration::from_secs(2)..Duration::from_secs(5);
        let fault = NodeFault { node: 1, state: State::Quarantined, period };
        assert_eq!(nodes.faults(Duration::MAX), [fault]);
    }
}
