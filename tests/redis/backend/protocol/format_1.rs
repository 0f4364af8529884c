//! Servers whose data is in format 1.

use std::time::Duration;

use quorumlock::{Locker, NodeState};
use tokio::time::Instant;

use crate::support::{
    Fleet, Server,
    checks::{key, node},
    futures::eventually_async,
    timing::{GENEROUS_TIMEOUT, HALF_TTL, LIMIT},
};

const MARKER: &str = "quorumlock:marker";
const ID: &str = "0123456789abcdef0123456789abcdef";
/// The owner ID of another client.
const HOLDER: &str = "00000000000000000000000000000007";

/// Writes the state that an admission by 0.1.0 leaves on a node.
fn admitted_by_version_1(fleet: &Fleet, server: &Server, run_id: &str) {
    let mut members: Vec<String> = fleet.iter().map(Server::addr).collect();
    members.sort_unstable();
    let (node, members) = (server.addr(), members.join(","));
    let marker = format!(
        "{ID}\nstate: admitted\nrun_id: {run_id}\nnode: {node}\nmembers: {members}\n\
         max_ttl_ms: 60000\nfloor: 0\n"
    );
    server.set_raw(MARKER, &marker, None);
    server.set_raw("quorumlock:max", "128", None);
    server.set_raw("quorumlock:fence:orders:42", "70", Some(Duration::from_mins(1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn fleet_opens_immediately_and_keeps_locks_and_token_order() {
    let fleet = Fleet::start(3);
    for server in &fleet {
        admitted_by_version_1(&fleet, server, &server.run_id());
        server.set_raw(&key("held"), HOLDER, Some(LIMIT));
    }
    let called = Instant::now();
    let builder = Locker::builder().node_timeout(GENEROUS_TIMEOUT).nodes(fleet.urls());
    let locker = builder.connect().await.unwrap();
    let guard = locker.acquire_fenced("orders:42").await.unwrap();
    assert!(called.elapsed() < HALF_TTL, "the nodes were quarantined");
    assert!(guard.token().get() > 400_000_000_000_000, "{}", guard.token());
    assert!(locker.try_acquire("held").await.unwrap_err().is_contended());
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_is_quarantined_for_its_max_ttl() {
    let fleet = Fleet::start(3);
    for server in &fleet {
        admitted_by_version_1(&fleet, server, &"0".repeat(40));
    }
    let locker = Locker::builder().nodes(fleet.urls()).connect().await.unwrap();
    for index in 0..3 {
        // `connect` may return before the last node has been inspected.
        let is_quarantined =
            || matches!(node(&locker, index).state, NodeState::Quarantined { until: Some(_), .. });
        eventually_async("the quarantine", LIMIT, is_quarantined).await;
        let NodeState::Quarantined { until: Some(until), .. } = node(&locker, index).state else {
            panic!("{:?}", locker.nodes());
        };
        let left = until.saturating_duration_since(Instant::now());
        assert!(left > Duration::from_secs(40) && left < Duration::from_secs(61), "{left:?}");
    }
}
