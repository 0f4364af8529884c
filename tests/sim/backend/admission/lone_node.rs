//! An empty node that a client reaches without a quorum of its list.

use std::time::Duration;

use quorumlock::{
    LockGuard, Locker, LockerBuilder,
    sim::{LinkFaults, SimClient, SimCluster},
};
use tokio::time::sleep;

use crate::{
    fixture::{QUARANTINE, connect_with, new_cluster, patient, process_with},
    support::timing::{MS, SECS},
};

/// Slack for reconnections and round trips.
const SLACK: Duration = Duration::from_secs(2);

/// Returns a new fleet in which only the first `running` nodes are up.
fn partly_started(nodes: usize, running: usize) -> SimCluster {
    let cluster = new_cluster(nodes);
    (running..nodes).for_each(|node| cluster.crash(node));
    cluster
}

#[tokio::test(start_paused = true)]
async fn nodes_that_start_one_by_one_vote_one_quarantine_after_the_quorum() {
    for is_remote in [false, true] {
        for third_after in [MS(0), MS(500), SECS(3), SECS(60)] {
            let cluster = partly_started(3, 1);
            if is_remote {
                cluster.set_remote();
            }
            let locker = patient().sim(&cluster).connect_lazy().unwrap();
            sleep(SECS(2)).await;
            cluster.restart(1);
            let quorum_since = cluster.now();

            let start_third = async {
                sleep(third_after).await;
                cluster.restart(2);
            };
            let acquire = async {
                drop(locker.acquire("r").await.unwrap());
                cluster.now() - quorum_since
            };
            let ((), waited) = tokio::join!(start_third, acquire);
            assert!(waited < QUARANTINE + SLACK, "{is_remote}, {third_after:?}: {waited:?}");
        }
    }
}

/// Returns a fleet whose nodes 1 and 2 have crashed, with a holder and its lock.
async fn held_lock() -> (SimCluster, SimClient, LockGuard) {
    let cluster = new_cluster(3);
    let (process, holder) = process_with(&cluster, Locker::builder().without_renewal()).await;
    let guard = holder.acquire("r").await.unwrap();
    (1..3).for_each(|node| cluster.crash(node));
    (cluster, process, guard)
}

fn cut_off(process: &SimClient) {
    (0..3).for_each(|node| process.set_link(node, LinkFaults::partitioned()));
}

fn restart_empty(cluster: &SimCluster, node: usize) {
    cluster.crash(node);
    cluster.restart(node);
}

/// Runs a client that only reaches node 0, and exits.
async fn visit(cluster: &SimCluster, settings: LockerBuilder) {
    let process = cluster.client();
    let _locker = settings.sim_client(&process).connect_lazy().unwrap();
    sleep(MS(1500)).await;
    process.kill();
}

/// Starts the other nodes empty. Only a marker on node 0 then shows that the fleet is not new.
async fn assert_new_client_outwaits(cluster: &SimCluster, guard: &LockGuard) {
    (1..3).for_each(|node| cluster.restart(node));
    let _next = connect_with(cluster, patient()).await.acquire("r").await.unwrap();
    assert!(guard.remaining().is_zero(), "two holders");
}

#[tokio::test(start_paused = true)]
async fn client_that_knows_the_fleet_marks_a_lone_node() {
    let (cluster, holder, guard) = held_lock().await;
    restart_empty(&cluster, 0);
    sleep(SECS(1)).await;
    cut_off(&holder);
    assert_new_client_outwaits(&cluster, &guard).await;
}

#[tokio::test(start_paused = true)]
async fn client_of_an_existing_fleet_marks_a_lone_node() {
    let (cluster, holder, guard) = held_lock().await;
    cut_off(&holder);
    restart_empty(&cluster, 0);
    visit(&cluster, Locker::builder().existing_fleet()).await;
    assert_new_client_outwaits(&cluster, &guard).await;
}

#[tokio::test(start_paused = true)]
async fn lone_node_that_has_had_a_marker_is_marked() {
    let (cluster, holder, guard) = held_lock().await;
    cut_off(&holder);
    cluster.flush_all(0);
    visit(&cluster, Locker::builder()).await;
    cluster.flush_scripts(0);
    assert_new_client_outwaits(&cluster, &guard).await;
}

#[tokio::test(start_paused = true)]
async fn new_client_marks_a_lone_node_if_the_others_are_down() {
    let (cluster, holder, guard) = held_lock().await;
    cut_off(&holder);
    restart_empty(&cluster, 0);
    visit(&cluster, Locker::builder()).await;
    assert_new_client_outwaits(&cluster, &guard).await;
}

#[tokio::test(start_paused = true)]
async fn new_client_marks_a_lone_node_if_the_others_are_silent() {
    let (cluster, holder, guard) = held_lock().await;
    cut_off(&holder);
    restart_empty(&cluster, 0);
    let visitor = cluster.client();
    (1..3).for_each(|node| cluster.restart(node));
    (1..3).for_each(|node| cluster.freeze(node));
    let _locker = Locker::builder().sim_client(&visitor).connect_lazy().unwrap();
    sleep(MS(1500)).await;
    visitor.kill();

    (1..3).for_each(|node| cluster.crash(node));
    assert_new_client_outwaits(&cluster, &guard).await;
}
