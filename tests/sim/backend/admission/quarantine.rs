//! How connected clients get a lock from servers that have restarted.

use quorumlock::{
    AcquireError, Locker, NodeState, Once,
    sim::{Persistence, SimCluster},
};
use tokio::time::sleep;

use crate::{
    fixture::{connect_with, new_cluster, seeded_cluster, timed},
    support::timing::MS,
};

/// Returns a client that has just found its servers quarantined, after a restart with their data.
async fn restarted(nodes: usize) -> (SimCluster, Locker) {
    let cluster = new_cluster(nodes);
    let locker = connect_with(&cluster, Locker::builder()).await;
    for node in 0..nodes {
        cluster.set_persistence(node, Persistence::Always);
        cluster.crash(node);
        cluster.restart(node);
    }
    while !locker.nodes().iter().all(|node| matches!(node.state, NodeState::Quarantined { .. })) {
        sleep(MS(1)).await;
    }
    (cluster, locker)
}

async fn run_job(locker: &Locker) -> Once<()> {
    locker.once("job", MS(60_000), async |_| Ok::<(), ()>(())).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn first_job_after_a_restart_waits_out_the_quarantine() {
    for nodes in [1, 3] {
        let (_cluster, locker) = restarted(nodes).await;
        let (result, took) = timed(run_job(&locker)).await;
        assert_eq!(result, Once::Ran(()));
        assert!((MS(10_000)..MS(10_400)).contains(&took), "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_waits_out_a_quarantine_that_its_own_request_reveals() {
    let cluster = new_cluster(1);
    // The wait is shorter than the quarantine, so ordinary retries would give up first.
    let locker = Locker::builder().sim(&cluster).wait_timeout(MS(1_000)).connect().await.unwrap();
    cluster.flush_all(0);
    assert_eq!(run_job(&locker).await, Once::Ran(()));
}

#[tokio::test(start_paused = true)]
async fn try_acquire_succeeds_after_the_call_that_its_error_names() {
    let (cluster, locker) = restarted(1).await;
    let error = locker.try_acquire("r").await.unwrap_err().to_string();
    assert!(error.contains("wait_until_ready()") && !locker.is_ready(), "{error}");
    // Neither a stall nor the server's wall clock ends the wait.
    let ((ready, took), ()) = tokio::join!(timed(locker.wait_until_ready()), async {
        sleep(MS(4_000)).await;
        cluster.jump_clock(0, 60_000);
        cluster.freeze(0);
        sleep(MS(1_000)).await;
        cluster.thaw(0);
    });
    assert!(ready.is_ok() && took > MS(10_000) && locker.is_ready(), "{ready:?} after {took:?}");
    drop(locker.try_acquire("r").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn wait_is_bounded_when_the_quarantine_keeps_restarting() {
    let (cluster, locker) = restarted(1).await;
    let ((ready, took), ()) = tokio::join!(timed(locker.wait_until_ready()), async {
        for _ in 0..60 {
            sleep(MS(500)).await;
            cluster.flush_all(0);
        }
    });
    // The wait follows restarts for 12 s, and then allows for one quarantine and its grace.
    let error = ready.unwrap_err();
    assert!(!error.to_string().contains("call wait_until_ready"), "{error}");
    assert!(error.is_no_quorum() && took < MS(24_000), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn wait_fails_with_a_dead_majority_and_after_shutdown() {
    let (cluster, locker) = restarted(3).await;
    (0..2).for_each(|node| cluster.crash(node));
    sleep(MS(10)).await;
    let (ready, took) = timed(locker.wait_until_ready()).await;
    assert!(ready.unwrap_err().is_no_quorum() && took == MS(1_500), "{took:?}");
    let (ready, _) = tokio::join!(locker.wait_until_ready(), locker.shutdown());
    assert_eq!(ready, Err(AcquireError::ShutDown));
}

#[tokio::test(start_paused = true)]
async fn fresh_servers_that_start_during_connect_are_ready_when_it_returns() {
    for (nodes, seed) in [1, 3].into_iter().cycle().zip(0..20) {
        let cluster = seeded_cluster(nodes, seed);
        (0..nodes).for_each(|node| cluster.crash(node));
        let (locker, ()) = tokio::join!(connect_with(&cluster, Locker::builder()), async {
            sleep(MS(1_000)).await;
            (0..nodes).for_each(|node| cluster.restart(node));
        });
        assert!(locker.is_ready(), "seed {seed}: {locker:?}");
        assert_eq!(run_job(&locker).await, Once::Ran(()));
    }
}

#[tokio::test(start_paused = true)]
async fn advice_during_a_quarantine_is_to_wait() {
    let (_cluster, locker) = restarted(1).await;
    let error = locker.try_acquire("r").await.unwrap_err().to_string();
    assert!(
        error.ends_with("call wait_until_ready() to wait until the quarantine ends"),
        "{error}"
    );
    locker.wait_until_ready().await.unwrap();
    drop(locker.try_acquire("r").await.unwrap());
}

/// A driver that spins stops the virtual time, and with it this test.
#[tokio::test(start_paused = true)]
async fn clients_of_a_new_fleet_recover_after_all_nodes_restart_empty() {
    let cluster = new_cluster(3);
    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(Locker::builder().sim(&cluster).new_fleet().connect().await.unwrap());
    }
    let held = clients[0].acquire_fenced("r").await.unwrap();

    (0..3).for_each(|node| cluster.crash(node));
    sleep(MS(60_000)).await;
    (0..3).for_each(|node| cluster.restart(node));
    for client in &clients {
        assert!(client.acquire_fenced("r").await.unwrap().token() > held.token());
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_rejects_inspections_stays_excluded_while_another_changes() {
    let cluster = new_cluster(3);
    let locker = connect_with(&cluster, Locker::builder()).await;
    cluster.set_error(0, Some("BUSY Redis is busy running a script"));
    sleep(MS(6_000)).await;
    let excluded = locker.nodes().remove(0);
    assert!(excluded.state.to_string().contains("BUSY"), "{excluded:?}");

    cluster.crash(1);
    cluster.restart(1);
    sleep(MS(3_000)).await;
    assert_eq!(locker.nodes()[0].since, excluded.since, "{locker:?}");
}
