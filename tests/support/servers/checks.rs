//! Checks of node states, leftover keys and pending releases.

use std::{array, time::Duration};

use quorumlock::{Locker, NodeOutcome, NodeReports, NodeState, NodeStatus};

use super::{Fleet, Proxy, Server, eventually};

/// A proxy in front of each of the first `N` servers.
pub fn proxies<const N: usize>(fleet: &Fleet) -> [Proxy; N] {
    array::from_fn(|i| Proxy::start(fleet[i].port()))
}

/// The key of a resource under the default prefix.
pub fn key(resource: &str) -> String {
    format!("quorumlock:lock:{resource}")
}

#[track_caller]
pub fn node(locker: &Locker, index: usize) -> NodeStatus {
    locker.nodes().into_iter().nth(index).expect("a node of the lock")
}

/// Whether all nodes are voting.
pub fn all_vote(locker: &Locker) -> bool {
    locker.nodes().iter().all(|node| node.state == NodeState::Voting)
}

/// Whether all nodes are free of outstanding requests and pending releases.
pub fn is_idle(locker: &Locker) -> bool {
    locker.nodes().iter().all(|node| node.in_flight == 0 && node.owed_releases == 0)
}

/// Whether all running servers are empty, apart from fleet metadata.
pub fn no_keys<'a>(servers: impl IntoIterator<Item = &'a Server>) -> bool {
    servers.into_iter().filter(|server| server.is_running()).all(|server| server.keys().is_empty())
}

/// Waits until no keys, pending releases or in-flight requests remain.
#[track_caller]
pub fn wait_until_clean(locker: &Locker, fleet: &Fleet, limit: Duration) {
    eventually("nothing to be left", limit, || is_idle(locker) && no_keys(fleet));
}

/// Returns the indices of the nodes whose outcome matches.
pub fn indices(reports: &NodeReports, is_such: impl Fn(&NodeOutcome) -> bool) -> Vec<usize> {
    let reports = reports.iter().enumerate().filter(|(_, report)| is_such(&report.outcome));
    reports.map(|(index, _)| index).collect()
}

/// Whether the node returned no usable reply.
pub fn is_failure(outcome: &NodeOutcome) -> bool {
    matches!(outcome, NodeOutcome::Failed(_))
}
