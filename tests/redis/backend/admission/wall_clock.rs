//! Wall clock jumps on quarantined servers.

use std::time::Duration;

use quorumlock::{Locker, LockerBuilder, NodeState};
use tokio::time::{Instant, sleep};

use crate::support::{
    Fleet, Server,
    checks::{all_vote, key, node},
    futures::eventually_async,
    timing::LIMIT,
};

/// The maximum TTL, which determines the quarantine.
const MAX_TTL: Duration = Duration::from_secs(2);
/// The quarantine, including the drift allowance.
const WAIT: Duration = Duration::from_millis(2_022);
/// An upper bound for the quarantine on a busy machine.
const LONGEST: Duration = Duration::from_secs(12);
const HOUR_MS: i64 = 3_600_000;
/// Time for the servers to report a change and the client to inspect them.
const SHORT_DELAY: Duration = Duration::from_millis(500);

fn builder() -> LockerBuilder {
    Locker::builder().ttl(MAX_TTL).max_ttl(MAX_TTL).node_timeout(MAX_TTL / 2)
}

/// Returns the end of the node's quarantine, if any.
fn until(locker: &Locker, index: usize) -> Option<Instant> {
    if let NodeState::Quarantined { until, .. } = node(locker, index).state { until } else { None }
}

/// Returns the server's reported uptime in seconds.
fn uptime(server: &Server) -> i64 {
    server.info("server")["uptime_in_seconds"].parse().expect("a number")
}

/// Moves a server's clock and waits until its uptime reflects the jump.
async fn set_clock(server: &Server, ms: i64) {
    let before = uptime(server);
    server.jump(ms);
    // One hour in either direction, with a minute of tolerance.
    let is_told = || uptime(server).abs_diff(before) > 3_540;
    eventually_async("an uptime that is wrong by an hour", LIMIT, is_told).await;
}

/// Restarts a node empty and moves its clock during the quarantine.
async fn one_restarts(jump: i64) {
    let fleet = Fleet::with_clocks(3);
    let locker = builder().new_fleet().nodes(fleet.urls()).connect().await.unwrap();
    eventually_async("all nodes to vote", LIMIT, || all_vote(&locker)).await;
    fleet[1].kill();
    let down = Instant::now();
    fleet[1].restart();
    eventually_async("its wait", LIMIT, || until(&locker, 1).is_some()).await;
    let before = until(&locker, 1).expect("it waits");
    set_clock(&fleet[1], jump).await;
    sleep(SHORT_DELAY).await;
    if let Some(after) = until(&locker, 1) {
        assert_eq!(after, before, "{jump}: its wait has changed");
    } else {
        assert!(down.elapsed() >= WAIT, "{jump}: it ended after {:?}", down.elapsed());
    }
    while node(&locker, 1).state != NodeState::Voting {
        // Read the key before the time, because the quarantine may end in between.
        let granted = fleet[1].exists(&key("r"));
        assert!(!granted || down.elapsed() >= WAIT, "{jump}: it voted at {:?}", down.elapsed());
        drop(locker.acquire("r").await.unwrap());
        assert!(down.elapsed() < LONGEST, "{jump}: {:?}", locker.nodes());
    }
    assert!(down.elapsed() >= WAIT, "{jump}: {:?}", down.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn wall_clock_jump_does_not_affect_quarantine() {
    let [forward, back] = [HOUR_MS, -HOUR_MS].map(|jump| tokio::spawn(one_restarts(jump)));
    forward.await.unwrap();
    back.await.unwrap();
}
