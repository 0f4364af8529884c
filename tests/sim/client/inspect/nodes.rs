//! Node status and events, in virtual time.

use std::time::Duration;

use futures::{FutureExt, future::join_all};
use quorumlock::{
    Locker, LockerBuilder, NodeEvents, NodeState, NodeStatus,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    fixture::{new_cluster, pass, seeded_cluster, until},
    support::timing::MS,
};

/// The quarantine duration, including drift.
const WAIT: Duration = Duration::from_millis(1_012);
/// Longer than a reconnect and shorter than any quarantine.
const SHORT_DELAY: Duration = Duration::from_millis(600);

fn builder(cluster: &SimCluster) -> LockerBuilder {
    let max_ttl = Duration::from_secs(1);
    Locker::builder().ttl(max_ttl).max_ttl(max_ttl).new_fleet().sim_client(&cluster.client())
}

/// Connects, and waits until all nodes vote.
async fn ready_client(cluster: &SimCluster) -> Locker {
    let locker = builder(cluster).connect().await.unwrap();
    until("all votes", || locker.nodes().iter().all(|node| node.state == NodeState::Voting)).await;
    locker
}

fn node(locker: &Locker, place: usize) -> NodeStatus {
    locker.nodes().swap_remove(place)
}

/// Returns the name of the state.
fn word(status: &NodeStatus) -> &'static str {
    match status.state {
        NodeState::Connecting => "connecting",
        NodeState::Joining => "joining",
        NodeState::Voting => "voting",
        NodeState::CatchingUp => "catching up",
        NodeState::Quarantined { .. } => "quarantined",
        NodeState::Refused { .. } => "refused",
        NodeState::Unresponsive => "unresponsive",
        NodeState::Unreachable { .. } => "unreachable",
        NodeState::ShutDown => "shut down",
        NodeState::Unwritable { .. } => "unwritable",
        _ => "something else",
    }
}

/// Returns the events that are available without waiting.
fn changes(events: &mut NodeEvents) -> Vec<NodeStatus> {
    let mut changes = Vec::new();
    while let Some(Some(status)) = events.next().now_or_never() {
        changes.push(status);
        assert!(changes.len() < 100, "no end: {changes:?}");
    }
    changes
}

/// Returns the node and state name of each event.
fn words(changes: &[NodeStatus]) -> Vec<(&str, &'static str)> {
    changes.iter().map(|status| (status.node.as_str(), word(status))).collect()
}

// State timestamps.

#[tokio::test(start_paused = true)]
async fn since_is_the_time_of_the_last_state_change() {
    let cluster = new_cluster(3);
    let locker = ready_client(&cluster).await;
    let began = node(&locker, 1).since;
    assert!(began <= Instant::now());
    pass(MS(5_000)).await;
    assert_eq!(node(&locker, 1).since, began, "it has voted all the time");

    let crashed = Instant::now();
    cluster.crash(1);
    pass(SHORT_DELAY).await;
    let status = node(&locker, 1);
    assert_eq!(word(&status), "unreachable");
    let after = status.since.duration_since(crashed);
    assert!(after <= MS(10), "{after:?}");
    // Reconnects fail for different reasons, which must not reset `since`.
    pass(MS(5_000)).await;
    assert_eq!((word(&node(&locker, 1)), node(&locker, 1).since), ("unreachable", status.since));

    cluster.restart(1);
    until("its wait", || word(&node(&locker, 1)) == "quarantined").await;
    let waits = node(&locker, 1);
    assert!(waits.since >= crashed + SHORT_DELAY + MS(5_000));
    let NodeState::Quarantined { until: Some(end), .. } = waits.state else { panic!("{waits:?}") };
    let wait = end.duration_since(waits.since);
    assert!(wait <= WAIT && wait + MS(10) > WAIT, "{wait:?}");
    pass(WAIT + MS(300)).await;
    let votes = node(&locker, 1);
    assert_eq!(word(&votes), "voting");
    assert!(votes.since >= end && votes.since <= end + MS(300), "{votes:?}");
    assert!(node(&locker, 0).since < crashed, "other nodes are unchanged");
}

#[tokio::test(start_paused = true)]
async fn new_reason_for_the_same_state_keeps_since() {
    let cluster = new_cluster(3);
    let locker = ready_client(&cluster).await;
    cluster.crash(0);
    cluster.restart(0);
    let end = || {
        let NodeState::Quarantined { until, .. } = node(&locker, 0).state else { return None };
        until
    };
    until("its wait", || end().is_some()).await;
    let first = end();
    let mut events = locker.node_events();
    changes(&mut events);
    let began = node(&locker, 0).since;
    pass(MS(300)).await;
    cluster.flush_all(0);
    until("another wait", || end() > first).await;
    pass(SHORT_DELAY).await;
    let status = node(&locker, 0);
    assert_eq!((word(&status), status.since), ("quarantined", began));
    let changes = changes(&mut events);
    assert!(
        changes.iter().any(|changes| changes.state == status.state),
        "missing event: {changes:?}"
    );
}

// Events.

#[tokio::test(start_paused = true)]
async fn events_report_initial_states_then_changes() {
    let cluster = new_cluster(3);
    let locker = ready_client(&cluster).await;
    let mut events = locker.node_events();
    let all_vote = [("n0", "voting"), ("n1", "voting"), ("n2", "voting")];
    assert_eq!(words(&changes(&mut events)), all_vote);
    pass(MS(20_000)).await;
    assert_eq!(words(&changes(&mut events)), [], "nothing has changed");

    cluster.crash(1);
    let status = timeout(SHORT_DELAY, events.next()).await.unwrap().unwrap();
    assert_eq!(words(std::slice::from_ref(&status)), [("n1", "unreachable")]);
    assert_eq!(status.since, node(&locker, 1).since);
    cluster.restart(1);
    let mut seen = Vec::new();
    while seen.last() != Some(&"voting") {
        let status = timeout(MS(5_000), events.next()).await.unwrap().unwrap();
        assert_eq!(status.node.as_str(), "n1");
        if seen.last() != Some(&word(&status)) {
            seen.push(word(&status));
        }
    }
    let wait = seen.iter().position(|word| *word == "quarantined");
    assert!(wait.is_some(), "a prompt reader misses no event: {seen:?}");
    // Later subscribers also receive the current states.
    let mut other = locker.node_events();
    assert_eq!(words(&changes(&mut other)), all_vote);
}

#[tokio::test(start_paused = true)]
async fn events_include_nodes_that_never_connected() {
    let cluster = new_cluster(3);
    cluster.freeze(2);
    let locker = builder(&cluster).connect().await.unwrap();
    let mut events = locker.node_events();
    let changes = changes(&mut events);
    assert_eq!(words(&changes)[2], ("n2", "connecting"));
    assert!(changes[2].since.elapsed() >= MS(200), "measured from client startup");
    cluster.thaw(2);
    let next = timeout(MS(5_000), events.next()).await.unwrap().unwrap();
    assert_eq!(next.node.as_str(), "n2");
}

#[tokio::test(start_paused = true)]
async fn slow_reader_receives_the_latest_state() {
    let cluster = new_cluster(3);
    let locker = ready_client(&cluster).await;
    let mut events = locker.node_events();
    changes(&mut events);
    for place in [2, 1, 2] {
        cluster.crash(place);
        pass(SHORT_DELAY).await;
        cluster.restart(place);
        pass(SHORT_DELAY + WAIT).await;
    }
    cluster.freeze(1);
    drop(locker.try_acquire("r").await);
    until("silence", || word(&node(&locker, 1)) == "unresponsive").await;
    let mut changes = changes(&mut events);
    changes.sort_by(|a, b| a.node.cmp(&b.node));
    assert_eq!(words(&changes), [("n1", "unresponsive"), ("n2", "voting")]);
    for (changes, place) in changes.iter().zip([1, 2]) {
        assert_eq!(changes.since, node(&locker, place).since);
    }
}

#[tokio::test(start_paused = true)]
async fn flapping_node_does_not_starve_other_events() {
    let cluster = new_cluster(3);
    let locker = ready_client(&cluster).await;
    for (flaps, fails) in [(0, 2), (2, 0)] {
        let mut events = locker.node_events();
        changes(&mut events);
        cluster.crash(fails);
        let mut seen = Vec::new();
        for _ in 0..3 {
            cluster.crash(flaps);
            pass(SHORT_DELAY).await;
            cluster.restart(flaps);
            pass(SHORT_DELAY).await;
            seen.push(events.next().await.unwrap());
        }
        let name = format!("n{fails}");
        let first = seen.iter().position(|status| status.node.as_str() == name);
        assert!(first.is_some_and(|first| first < 2), "{flaps}: {:?}", words(&seen));
        cluster.restart(fails);
        until("all votes", || locker.nodes().iter().all(|n| n.state == NodeState::Voting)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_next_loses_no_event() {
    let cluster = new_cluster(3);
    let locker = ready_client(&cluster).await;
    let mut events = locker.node_events();
    drop(events.next());
    assert_eq!(changes(&mut events).len(), 3);
    for _ in 0..100 {
        assert!(timeout(MS(1), events.next()).await.is_err(), "nothing has changed");
    }
    cluster.crash(0);
    pass(SHORT_DELAY).await;
    drop(events.next());
    assert_eq!(words(&changes(&mut events)), [("n0", "unreachable")]);
}

// An event stream does not keep the client connected.
#[tokio::test(start_paused = true)]
async fn events_end_when_the_client_is_shut_down_or_dropped() {
    let all = [("n0", "shut down"), ("n1", "shut down"), ("n2", "shut down")];
    for is_dropped in [false, true] {
        let cluster = new_cluster(3);
        let locker = ready_client(&cluster).await;
        let mut events = locker.node_events();
        changes(&mut events);
        if is_dropped {
            drop(locker);
        } else {
            locker.shutdown().await;
            let mut late = locker.node_events();
            assert_eq!(words(&changes(&mut late)), all);
            assert!(late.next().await.is_none());
        }
        let mut last = Vec::new();
        while let Some(status) = timeout(MS(5_000), events.next()).await.unwrap() {
            last.push(status);
        }
        assert_eq!(words(&last), all);
        assert!(events.next().await.is_none(), "the stream stays closed");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn bootstrapping_clients_all_observe_admission_promptly() {
    for seed in 0..100 {
        let cluster = seeded_cluster(5, seed);
        let started = Instant::now();
        let clients = (0..5).map(|number| {
            let client = cluster.client();
            (0..5).for_each(|node| client.set_link(node, LinkFaults::latency(1, 6)));
            async move {
                // Some clients start while others are bootstrapping.
                sleep(Duration::from_millis(number * 5)).await;
                let locker = Locker::builder().new_fleet().sim_client(&client).connect().await;
                let locker = locker.expect("masters");
                let guard = locker.acquire(&format!("r{number}")).await;
                (locker, guard.expect("a lock of its own"))
            }
        });
        join_all(clients).await;
        assert!(
            started.elapsed() < Duration::from_millis(250),
            "seed {seed}: {:?}",
            started.elapsed()
        );
    }
}
