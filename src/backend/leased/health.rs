//! Awaits the state of servers, and builds the errors for their failures.

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use crate::{
    backend::status::{NodeEvents, NodeState, NodeStatus, StatusReceiver},
    runtime::{due_after, lookup_timer::LookupTimer},
    types::{
        AcquireError, ConnectError, FailedAttempt, NodeFailure, NodeOutcome, NodeReport,
        NodeReports,
    },
};

/// How long a shutdown waits for its releases.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(5);
const REFUSED_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the pause after a probe, and how much longer the next probe waits unless a call suspects a change.
pub(crate) fn probe_intervals(state: &NodeState) -> (Duration, Duration) {
    if let NodeState::Quarantined { until: Some(until), .. } = state {
        let left = until.saturating_duration_since(Instant::now());
        (MIN_PROBE_INTERVAL, left.min(REFUSED_PROBE_INTERVAL).saturating_sub(MIN_PROBE_INTERVAL))
    } else if matches!(state, NodeState::Refused { .. } | NodeState::Unwritable { .. }) {
        (REFUSED_PROBE_INTERVAL, Duration::ZERO)
    } else if *state == NodeState::Voting {
        (MIN_PROBE_INTERVAL, IDLE_PROBE_INTERVAL)
    } else {
        (MIN_PROBE_INTERVAL, Duration::ZERO)
    }
}

/// The state of a server whose reply to a probe is overdue.
pub(crate) fn state_without_reply(lookups: &LookupTimer) -> NodeState {
    match lookups.explain_timeout() {
        Some(cause) => NodeState::Unreachable { cause: NodeFailure::Unreachable { cause } },
        None => NodeState::Unresponsive,
    }
}

/// Waits until every node's sender is dropped.
pub(crate) async fn wait_for_shutdown(nodes: &[StatusReceiver]) {
    let mut events = NodeEvents::new(nodes.iter());
    let stopped = async { while events.next().await.is_some() {} };
    // The client's runtime may be blocked.
    timeout(DRAIN_TIMEOUT.saturating_add(Duration::from_millis(100)), stopped).await.ok();
}

/// Waits until one member is connected and the state of the others is known. Returns that member's index.
pub(crate) async fn wait_for_member(
    nodes: &[StatusReceiver],
    limit: Duration,
) -> Result<usize, ConnectError> {
    let deadline = due_after(limit);
    let mut events = NodeEvents::new(nodes.iter());
    loop {
        // The last check follows the deadline, or the end of the events.
        let is_last = !matches!(timeout_at(deadline, events.next()).await, Ok(Some(_)));
        let observed: Vec<NodeStatus> = nodes.iter().map(StatusReceiver::status).collect();
        if !is_last && observed.iter().any(|node| node.state == NodeState::Connecting) {
            continue;
        }

        if let Some(index) = observed.iter().position(is_connected) {
            return Ok(index);
        }

        let nodes = connect_failures(observed, limit)?;
        if is_last {
            return Err(ConnectError::NoQuorum { connected: 0, quorum: 1, waited: limit, nodes });
        }
    }
}

fn is_connected(node: &NodeStatus) -> bool {
    matches!(
        node.state,
        NodeState::Voting | NodeState::Quarantined { .. } | NodeState::Unwritable { .. }
    )
}

/// Reports why each member is not connected. Fails if one is unfit, which ends the wait.
fn connect_failures(
    observed: Vec<NodeStatus>,
    limit: Duration,
) -> Result<NodeReports, ConnectError> {
    let mut nodes = NodeReports::new(Vec::new());
    for NodeStatus { node, state, .. } in observed {
        if let NodeState::Refused { why } = state {
            return Err(ConnectError::Unfit { node, reason: why });
        }
        let failure = if let NodeState::Unreachable { cause } = state {
            cause
        } else {
            NodeFailure::Timeout { after: limit }
        };
        nodes.reports.push(NodeReport { node, outcome: NodeOutcome::Failed(failure) });
    }
    Ok(nodes)
}

pub(crate) fn failed_attempt(nodes: NodeReports) -> FailedAttempt {
    FailedAttempt { quorum: 1, nodes, attempts: 1, waited: Duration::ZERO }
}

pub(crate) fn unavailable(nodes: NodeReports) -> AcquireError {
    if nodes.iter().any(|node| node.outcome == NodeOutcome::Failed(NodeFailure::ShutDown)) {
        return AcquireError::RuntimeEnded;
    }
    AcquireError::NoQuorum(failed_attempt(nodes))
}
