//! Finds the nodes that have not voted for too long, and warns that the fleet has lost its spare.
//!
//! Calls still succeed then, so nothing else would announce that the next failure is an outage.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::{Instant, timeout_at};

use crate::{
    backend::status::{NodeEvents, NodeState, NodeStatus, StatusReceiver},
    runtime::Spawner,
    types::quorum,
};

/// Any shorter fault is routine.
const BRIEF_FAULT: Duration = super::outage_log::WARN_AFTER;
/// Covers the rescheduling of a container, and the restart of most machines.
const RESTART: Duration = Duration::from_mins(1);
/// Limits the reports per outage, because a cause can contain text that changes with every attempt.
const MAX_CAUSES: usize = 8;

/// The longest outage of a node that is not reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tolerance {
    #[cfg(any(feature = "cli", test))]
    BriefFault,
    /// Includes the quarantine that follows the restart.
    Restart,
}

/// A change in a node's outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutageChange {
    /// The outage has lasted too long.
    Overdue,
    /// An overdue outage has a cause that it did not have before.
    OtherCause,
    /// The node votes again after an overdue outage.
    Recovered,
}

/// One node's time without a vote.
#[derive(Debug, Default)]
struct Outage {
    /// When the outage is reported or ends, unless the state changes.
    check_at: Option<Instant>,
    /// `None` if there is no outage.
    since: Option<Instant>,
    /// Whether the outage only ends once the node has kept voting for a while.
    is_slow: bool,
    voting_since: Option<Instant>,
    /// The end of the outage's first quarantine. One that keeps restarting needs an operator.
    quarantine_ends: Option<Instant>,
    reported: BTreeSet<String>,
}

impl Outage {
    fn observe(
        &mut self,
        state: &NodeState,
        tolerance: Tolerance,
        now: Instant,
    ) -> Option<OutageChange> {
        if *state == NodeState::Voting {
            return self.observe_voting(now);
        }

        let is_restart = tolerance == Tolerance::Restart;
        self.voting_since = None;
        if cause_of(state).is_some() {
            self.is_slow = is_restart && *state == NodeState::Unresponsive;
        }

        let limit = if is_restart { RESTART } else { BRIEF_FAULT };
        let mut overdue_at = self.since.get_or_insert(now).checked_add(limit)?;
        if let Some(until) = end_of_quarantine(state).filter(|_| is_restart) {
            let first_ends = self.quarantine_ends.get_or_insert(until);
            overdue_at = overdue_at.max(first_ends.checked_add(BRIEF_FAULT)?);
        }
        self.check_at = Some(overdue_at);
        if now < overdue_at || self.reported.len() >= MAX_CAUSES {
            return None;
        }

        let is_first = self.reported.is_empty();
        let is_new = self.reported.insert(cause_of(state)?);
        is_new.then_some(if is_first { OutageChange::Overdue } else { OutageChange::OtherCause })
    }

    fn observe_voting(&mut self, now: Instant) -> Option<OutageChange> {
        // A node that is too slow for every vote still counts as voting after each late reply.
        let confirmed_at = self.voting_since.get_or_insert(now).checked_add(BRIEF_FAULT)?;
        if self.is_slow && now < confirmed_at {
            self.check_at = Some(confirmed_at);
            return None;
        }

        let was_reported = !self.reported.is_empty();
        *self = Self::default();
        was_reported.then_some(OutageChange::Recovered)
    }
}

fn end_of_quarantine(state: &NodeState) -> Option<Instant> {
    let NodeState::Quarantined { until, .. } = state else { return None };
    *until
}

/// Returns `None` for a state that soon gives way to another.
fn cause_of(state: &NodeState) -> Option<String> {
    match state {
        NodeState::Voting
        | NodeState::Connecting
        | NodeState::Joining
        | NodeState::CatchingUp
        | NodeState::ShutDown => None,
        // The full text has a countdown, which would make it a new cause each time.
        NodeState::Quarantined { why, .. } => Some(why.clone()),
        NodeState::Refused { .. }
        | NodeState::Unwritable { .. }
        | NodeState::Unresponsive
        | NodeState::Unreachable { .. } => Some(state.to_string()),
    }
}

/// A stream of the changes in the nodes' outages. It does not keep the client alive.
#[derive(Debug)]
pub struct NodeOutages {
    nodes: Vec<(StatusReceiver, Outage)>,
    events: NodeEvents,
    tolerance: Tolerance,
}

impl NodeOutages {
    pub(crate) fn new(nodes: Vec<StatusReceiver>, tolerance: Tolerance) -> Self {
        let events = NodeEvents::new(nodes.iter());
        let nodes = nodes.into_iter().map(|node| (node, Outage::default())).collect();
        Self { nodes, events, tolerance }
    }

    /// Waits for the next change. Returns `None` once the client has stopped. Cancel safe.
    pub async fn next(&mut self) -> Option<(NodeStatus, OutageChange)> {
        loop {
            let now = Instant::now();
            for (node, outage) in &mut self.nodes {
                let status = node.status();
                if let Some(change) = outage.observe(&status.state, self.tolerance, now) {
                    return Some((status, change));
                }
            }

            let deadlines = self.nodes.iter().filter_map(|(_, outage)| outage.check_at);
            if let Some(deadline) = deadlines.filter(|at| *at > now).min() {
                if let Ok(event) = timeout_at(deadline, self.events.next()).await {
                    event?;
                }
            } else {
                self.events.next().await?;
            }
        }
    }

    fn describe_margin(&self) -> String {
        let states = self.nodes.iter().map(|(node, _)| node.status().state);
        margin(states.filter(|state| *state == NodeState::Voting).count(), self.nodes.len())
    }

    async fn log(mut self) {
        while let Some((NodeStatus { node, state, .. }, change)) = self.next().await {
            let margin = self.describe_margin();
            match change {
                OutageChange::Overdue => tracing::warn!(
                    "{node} has not voted reliably for longer than a restart takes ({state}); {margin}"
                ),
                OutageChange::OtherCause => {}
                OutageChange::Recovered => tracing::info!("{node} is voting again; {margin}"),
            }
        }
    }
}

/// A list of etcd members may differ from the cluster, so a minority of them proves no outage.
fn margin(voting: usize, total: usize) -> String {
    let consequence = match voting.checked_sub(quorum(total)) {
        None => String::new(),
        Some(0) => ", so no more may fail".to_owned(),
        Some(spare) => format!(", so {spare} more may fail"),
    };
    format!("{voting} of the {total} listed nodes are voting{consequence}")
}

/// Logs the outages of `nodes` until the client stops. A lone node has no spare to lose, and its
/// outage gets a warning when calls fail.
pub(crate) fn start_logging(nodes: &[StatusReceiver], spawner: &Spawner) {
    if nodes.len() > 1 {
        drop(spawner.spawn(NodeOutages::new(nodes.to_vec(), Tolerance::Restart).log()));
    }
}

#[cfg(test)]
mod tests {
    use super::{OutageChange::*, *};

    /// Observes each state at its second, and returns the changes with theirs.
    fn changes(
        tolerance: Tolerance,
        start: Instant,
        states: &[(u64, &NodeState)],
    ) -> Vec<(u64, OutageChange)> {
        let mut outage = Outage::default();
        let observe = |(second, state): &(u64, &NodeState)| {
            let now = start + Duration::from_secs(*second);
            Some((*second, outage.observe(state, tolerance, now)?))
        };
        states.iter().filter_map(observe).collect()
    }

    #[test]
    fn lasting_outage_is_reported_once_per_cause() {
        let (up, down) = (&NodeState::Voting, &NodeState::Unresponsive);
        let refused = &NodeState::Refused { why: "why".to_owned() };
        let states = [
            (0, down),
            (4, down),
            (5, up),
            (6, down),
            (11, down),
            (12, refused),
            (13, down),
            (14, up),
            (15, up),
        ];
        assert_eq!(
            changes(Tolerance::BriefFault, Instant::now(), &states),
            [(11, Overdue), (12, OtherCause), (14, Recovered)]
        );
    }

    #[test]
    fn only_the_first_quarantine_belongs_to_a_restart() {
        let start = Instant::now();
        let until = |second| NodeState::Quarantined {
            until: Some(start + Duration::from_secs(second)),
            why: "why".to_owned(),
        };
        let (first, second) = (&until(350), &until(600));
        let states = [
            (0, &NodeState::Unresponsive),
            (50, first),
            (300, second),
            (354, second),
            (355, second),
        ];
        assert_eq!(changes(Tolerance::Restart, start, &states), [(355, Overdue)]);

        let dies_again =
            [(0, first), (5, &NodeState::Unresponsive), (60, &NodeState::Unresponsive)];
        assert_eq!(changes(Tolerance::Restart, start, &dies_again), [(60, Overdue)]);
    }
}
