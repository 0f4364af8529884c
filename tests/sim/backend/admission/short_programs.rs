//! Quarantines that elapse between the runs of short programs.

use quorumlock::{
    Locker, NodeState,
    sim::{LinkFaults, Persistence, SimCluster},
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{connect, connect_with, new_cluster, new_fleet},
    support::timing::{HOUR, MS, SECS},
};

/// Returns whether a program gets the lock before its own timeout. It exits without a shutdown.
async fn run_program(cluster: &SimCluster) -> bool {
    let process = cluster.client();
    let program = async {
        let locker = Locker::builder().sim_client(&process).connect().await.unwrap();
        locker.try_acquire("r").await.unwrap().release().await.unwrap();
    };
    let is_locked = timeout(SECS(2), program).await.is_ok();
    process.kill();
    is_locked
}

async fn status(cluster: &SimCluster, node: usize) -> NodeState {
    let observer = Locker::builder().sim(cluster).inspect_only().connect().await.unwrap();
    observer.nodes().remove(node).state
}

fn restart(cluster: &SimCluster, node: usize) {
    cluster.crash(node);
    cluster.restart(node);
}

/// Returns servers that were used, and have all restarted with their data.
async fn restarted(nodes: usize) -> SimCluster {
    let cluster = new_cluster(nodes);
    (0..nodes).for_each(|node| cluster.set_persistence(node, Persistence::Always));
    connect(&cluster).await.shutdown().await;
    (0..nodes).for_each(|node| restart(&cluster, node));
    cluster
}

#[tokio::test(start_paused = true)]
async fn short_program_fails_only_once_after_a_restart() {
    for (nodes, pause) in [(1, SECS(11)), (1, HOUR * 168), (3, SECS(11)), (3, HOUR * 168)] {
        let cluster = restarted(nodes).await;
        sleep(pause).await;
        assert!(status(&cluster, 0).await.to_string().contains("after a locking client connects"));
        assert!(!run_program(&cluster).await, "the time before the marker does not count");
        assert!(status(&cluster, 0).await.to_string().contains("ends in about 9 s"));

        sleep(pause).await;
        assert_eq!(status(&cluster, 0).await, NodeState::Voting);
        assert!(run_program(&cluster).await, "{nodes} nodes, {pause:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn quarantine_that_is_too_long_to_await_is_dated_when_connect_returns() {
    let cluster = restarted(1).await;
    let _locker = Locker::builder().sim(&cluster).max_ttl(HOUR).connect().await.unwrap();
    assert!(cluster.keys(0)["quorumlock:marker"].contains("since_ms"));
}

#[tokio::test(start_paused = true)]
async fn short_program_ends_a_quarantine_beside_a_silent_node() {
    let cluster = restarted(3).await;
    cluster.freeze(2);
    assert!(!run_program(&cluster).await);
    sleep(SECS(11)).await;
    assert!(run_program(&cluster).await);
}

#[tokio::test(start_paused = true)]
async fn short_programs_survive_a_rolling_restart() {
    for persistence in [Persistence::None, Persistence::Always] {
        let cluster = new_cluster(3);
        (0..3).for_each(|node| cluster.set_persistence(node, persistence));
        connect(&cluster).await.shutdown().await;
        for node in [0, 1, 2, 0] {
            restart(&cluster, node);
            assert!(run_program(&cluster).await, "{persistence:?}, node {node}");
            sleep(SECS(11)).await;
            assert_eq!(status(&cluster, node).await, NodeState::Voting);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn paused_client_does_not_backdate_a_quarantine() {
    for paused_after in 0..12 {
        let cluster = new_cluster(1);
        let holder = cluster.client();
        let locker = Locker::builder().sim_client(&holder).connect().await.unwrap();
        cluster.flush_all(0);

        // This client reads the clock and finds no marker, long before the loss that it dates.
        let writer = cluster.client();
        let _writer = Locker::builder().sim_client(&writer).connect_lazy().unwrap();
        sleep(MS(paused_after)).await;
        writer.pause();
        sleep(SECS(20)).await;

        let guard = locker.acquire("r").await.unwrap();
        holder.set_link(0, LinkFaults::partitioned());
        cluster.flush_all(0);
        writer.resume();
        while !run_program(&cluster).await {
            sleep(MS(500)).await;
        }
        assert!(guard.is_lost(), "two holders after a pause at {paused_after} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn connect_awaits_a_slower_node_if_the_quorum_needs_it() {
    let cluster = new_cluster(3);
    cluster.set_persistence(0, Persistence::Always);
    // The quarantine is too long for `connect` to wait for it.
    connect_with(&cluster, new_fleet().max_ttl(SECS(60))).await.shutdown().await;
    restart(&cluster, 0);

    cluster.freeze(2);
    let thaw = async {
        sleep(MS(800)).await;
        cluster.thaw(2);
    };
    assert!(tokio::join!(run_program(&cluster), thaw).0);
}
