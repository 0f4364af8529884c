//! Node status and warnings.

use quorumlock::{Locker, NodeState};
use tokio::time::{Instant, timeout};

use crate::{
    logs::Logs,
    support::{
        Fleet, Reply, Server,
        checks::{all_vote, node},
        client::builder,
        eventually,
        futures::eventually_async,
        timing::LIMIT,
    },
};

#[track_caller]
fn ok(reply: &Reply) {
    assert_eq!(*reply, Reply::Text("OK".to_owned()));
}

/// Whether the node's quarantine reason contains `words`.
fn waits_because(locker: &Locker, index: usize, words: &str) -> bool {
    let state = node(locker, index).state;
    matches!(state, NodeState::Quarantined { until: None, why } if why.contains(words))
}

// Replicas.

/// Waits until all nodes vote and report the expected replica counts.
async fn shows_replicas(locker: &Locker, fleet: &Fleet, expected: [u32; 3]) {
    let shown = || locker.nodes().iter().map(|node| node.replicas).collect::<Vec<_>>();
    let called = Instant::now();
    while shown() != expected {
        assert!(called.elapsed() < LIMIT, "{:?}", shown());
        // Flushing scripts triggers an inspection, which otherwise runs every 5 s.
        fleet.iter().for_each(|server| ok(&server.command(&["SCRIPT", "FLUSH"])));
        drop(locker.try_acquire("r").await);
    }
    eventually_async("all nodes to vote", LIMIT, || all_vote(locker)).await;
}

// Use one thread so that the thread-local subscriber captures everything.
#[tokio::test]
async fn attached_replicas_are_reported_with_one_warning() {
    let warnings = Logs::default();
    let _log = warnings.capture_warnings();
    let (fleet, replica) = (Fleet::start(3), Server::start());
    let locker = builder().nodes(fleet.urls()).connect().await.unwrap();
    eventually_async("all nodes to vote", LIMIT, || all_vote(&locker)).await;
    shows_replicas(&locker, &fleet, [0, 0, 0]).await;
    let mut events = locker.node_events();
    let port = fleet[1].port().to_string();
    // Attaching a replica twice must only log one warning.
    for _ in 0..2 {
        ok(&replica.command(&["REPLICAOF", "127.0.0.1", &port]));
        shows_replicas(&locker, &fleet, [0, 1, 0]).await;
        let is_told = async { while events.next().await.unwrap().replicas != 1 {} };
        timeout(LIMIT, is_told).await.expect("it is reported");
        ok(&replica.command(&["REPLICAOF", "NO", "ONE"]));
        shows_replicas(&locker, &fleet, [0, 0, 0]).await;
    }
    let warned = warnings.messages();
    assert_eq!(warned.len(), 1, "{warned:?}");
    assert!(warned[0].contains("replicas=1") && warned[0].contains(&fleet[1].addr()), "{warned:?}");
}

// Nodes that reject inspection or writes.

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn busy_node_reports_failed_inspection() {
    let server = Server::with_args(&["--lua-time-limit", "50"]);
    let locker = builder().urls(&server.url()).connect().await.unwrap();
    eventually("its vote", LIMIT, || all_vote(&locker));
    let _busy = server.send(&["EVAL", "while true do end", "0"]);
    // Inspection runs every 5 s.
    let is_told = || waits_because(&locker, 0, "cannot be inspected: server error: BUSY");
    eventually("the reason", LIMIT, is_told);
    eventually("an end", LIMIT, || {
        server.command(&["SCRIPT", "KILL"]) == Reply::Text("OK".to_owned())
    });
    eventually("its vote", LIMIT, || all_vote(&locker));
    locker.acquire("r").await.unwrap().release().await.unwrap();
}
