//! Copying job records to restarted nodes.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::{
    Locker, Once, RecordCopying,
    sim::{LinkFaults, Persistence, SimClient, SimCluster},
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{DONE, QUARANTINE, new_cluster, once, process, recorded_on},
    support::{
        futures::eventually_async,
        timing::{HOUR, MS},
    },
};

const LOCK: &str = "quorumlock:lock:r";
const COPYING: &str = "quorumlock:copying";

async fn restart(cluster: &SimCluster, node: usize) {
    cluster.crash(node);
    cluster.restart(node);
    sleep(MS(1_000)).await;
}

async fn wait_for(locker: &Locker, expected: RecordCopying) {
    let wait = async {
        while locker.record_copying().await != Ok(expected) {
            sleep(MS(100)).await;
        }
    };
    timeout(MS(60_000), wait).await.unwrap();
}

fn fill(cluster: &SimCluster, prefix: &str, count: usize) {
    for node in 0..cluster.len() {
        for key in 0..count {
            cluster.set_key(node, &format!("{prefix}{key}"), Some("value"), Some(HOUR));
        }
    }
}

fn set_latency(client: &SimClient, one_way_ms: u64) {
    (0..3).for_each(|node| client.set_link(node, LinkFaults::latency(one_way_ms, one_way_ms)));
}

fn records(cluster: &SimCluster, node: usize) -> usize {
    cluster.keys(node).keys().filter(|key| key.starts_with("quorumlock:done:")).count()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn all_records_survive_a_rolling_restart_that_waits_for_copying() {
    let cluster = new_cluster(3);
    let (client, locker) = process(&cluster).await;
    let observer = Locker::builder().sim(&cluster).inspect_only().connect().await.unwrap();
    set_latency(&client, 20);
    fill(&cluster, "quorumlock:done:", 1_200);
    assert_eq!(observer.record_copying().await, Ok(RecordCopying::Done));
    for node in 0..3 {
        restart(&cluster, node).await;
        wait_for(&observer, RecordCopying::Done).await;
        assert_eq!(records(&cluster, node), 1_200);
    }
    assert_eq!(locker.once("1199", HOUR, async |_| Ok::<(), ()>(())).await, Ok(Once::AlreadyRan));
}

/// Returns three nodes whose floors will not follow the clock.
fn tokens_ahead_of_the_clock() -> SimCluster {
    let (cluster, max) = (new_cluster(3), (1_u64 << 52).to_string());
    (0..3).for_each(|node| cluster.set_key(node, "quorumlock:max", Some(&max), None));
    cluster
}

#[tokio::test(start_paused = true)]
async fn records_are_copied_while_tokens_are_ahead_of_the_clock() {
    for keeps_marker in [false, true] {
        let cluster = tokens_ahead_of_the_clock();
        if keeps_marker {
            (0..3).for_each(|node| cluster.set_persistence(node, Persistence::Always));
        }
        let (_, locker) = process(&cluster).await;
        fill(&cluster, "quorumlock:done:", 1);
        for node in 0..3 {
            cluster.delete_key(node, "quorumlock:done:0");
            restart(&cluster, node).await;
            wait_for(&locker, RecordCopying::Done).await;
            assert_eq!(records(&cluster, node), 1, "node {node}, keeps marker: {keeps_marker}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_node_proves_no_absence_while_tokens_are_ahead_of_the_clock() {
    let cluster = tokens_ahead_of_the_clock();
    let (_, locker) = process(&cluster).await;
    let _outcome = once(&locker).await.unwrap();
    cluster.deny_command(0, "SCAN");
    cluster.delete_key(2, DONE);
    restart(&cluster, 1).await;
    sleep(QUARANTINE).await;
    assert_eq!(recorded_on(&cluster), [0]);
    cluster.freeze(0);
    let thaw = async {
        sleep(MS(800)).await;
        cluster.thaw(0);
    };
    assert_eq!(tokio::join!(once(&locker), thaw).0, Ok(Once::AlreadyRan));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_node_is_scanned_once_even_if_the_copying_client_dies() {
    for dies in [false, true] {
        let cluster = new_cluster(3);
        let clients = join_all((0..6).map(|_| process(&cluster))).await;
        sleep(QUARANTINE).await;
        restart(&cluster, 0).await;
        // Ten pages per node.
        fill(&cluster, "cache:", 9_500);
        cluster.start_trace();
        let (mut trace, mut survivor) = (String::new(), 0);
        if dies {
            eventually_async("the copy", MS(60_000), || {
                trace += &cluster.take_trace();
                cluster.start_trace();
                scans(&trace, " → n1 ") >= 5
            })
            .await;
            let copier = (0..6).find(|id| scans(&trace, &format!("c{id} → ")) > 0).unwrap();
            clients[copier].0.kill();
            survivor = (copier + 1) % 6;
        }
        wait_for(&clients[survivor].1, RecordCopying::Done).await;
        let _late = process(&cluster).await;
        sleep(MS(30_000)).await;
        trace += &cluster.take_trace();
        for node in 0..3 {
            let pages = scans(&trace, &format!(" → n{node} "));
            assert!((10..=12).contains(&pages), "{pages} pages on node {node}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn locked_job_keeps_copying_pending_across_a_takeover() {
    let cluster = new_cluster(3);
    let (client, first) = process(&cluster).await;
    let _outcome = once(&first).await.unwrap();
    // The record is on the first of three pages.
    fill(&cluster, "z", 2_500);
    let _guard = first.acquire("r").await.unwrap();
    restart(&cluster, 0).await;
    sleep(2 * QUARANTINE).await;
    assert_eq!(first.record_copying().await, Ok(RecordCopying::Pending));
    client.kill();

    // This client never observed the quarantine.
    let (_, second) = process(&cluster).await;
    wait_for(&second, RecordCopying::Done).await;
    assert_eq!(recorded_on(&cluster), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn paused_copy_does_not_undo_a_reset() {
    for outlives_the_lock in [false, true] {
        let cluster = new_cluster(3);
        let ((client, locker), (_, operator)) = (process(&cluster).await, process(&cluster).await);
        let _outcome = once(&locker).await.unwrap();
        sleep(MS(100)).await;
        cluster.delete_key(0, DONE);
        set_latency(&client, 20);
        // The process pauses after it has received the record, and before it sends the copy.
        let mut copy = Box::pin(once(&locker));
        timeout(MS(60), &mut copy).await.unwrap_err();
        sleep(MS(40)).await;
        client.pause();
        if outlives_the_lock {
            cluster.set_key(0, LOCK, Some(&cluster.keys(0)[LOCK]), Some(MS(14_000)));
        }
        assert_eq!(operator.reset_completion("r").await, Ok(true));
        client.resume();
        copy.await.ok();
        sleep(MS(1_000)).await;
        assert_eq!(recorded_on(&cluster), [0; 0], "outlives the lock: {outlives_the_lock}");
    }
}

#[tokio::test(start_paused = true)]
async fn delayed_copy_is_not_written_under_another_clients_lock() {
    let mut checked = 0;
    // For some of these delays, the reads have run and their replies are on the way.
    for delay in (50..=80).step_by(2) {
        let cluster = new_cluster(3);
        let ((client, locker), (_, operator)) = (process(&cluster).await, process(&cluster).await);
        let _outcome = once(&locker).await.unwrap();
        sleep(MS(100)).await;
        cluster.delete_key(0, DONE);
        set_latency(&client, 20);
        let reset = async {
            sleep(MS(delay)).await;
            if let Some(holder) = operator.holder("r").await.unwrap() {
                operator.force_release("r", &holder).await.unwrap();
            }
            let guard = operator.acquire("r").await.unwrap();
            assert_eq!(operator.delete_completion("r").await, Ok(true));
            sleep(MS(1_000)).await;
            drop(guard);
        };
        let outcome = tokio::join!(once(&locker), reset).0;
        if outcome == Ok(Once::AlreadyRan) {
            assert_eq!(recorded_on(&cluster), [0; 0], "{delay}");
            checked += 1;
        }
    }
    assert!(checked > 0);
}

#[tokio::test(start_paused = true)]
async fn missing_scan_permission_is_reported() {
    let cluster = new_cluster(3);
    let (_, locker) = process(&cluster).await;
    cluster.deny_command(1, "SCAN");
    restart(&cluster, 0).await;
    wait_for(&locker, RecordCopying::Denied).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn stopped_client_releases_the_locks_that_it_took_for_copying() {
    for (delay, shuts_down) in
        (0..5).flat_map(|step| [(MS(step * 40), true), (MS(step * 40), false)])
    {
        let cluster = new_cluster(3);
        let (client, locker) = process(&cluster).await;
        set_latency(&client, 20);
        fill(&cluster, "quorumlock:done:", 10);
        restart(&cluster, 0).await;
        eventually_async("the copy", MS(60_000), || cluster.keys(1).contains_key(COPYING)).await;
        sleep(delay).await;
        if shuts_down {
            assert_eq!(locker.shutdown().await.unanswered, []);
        } else {
            drop(locker);
            sleep(MS(500)).await;
        }
        let is_lock = |key: &String| key == COPYING || key.starts_with("quorumlock:lock:");
        assert!(!(0..3).any(|node| cluster.keys(node).keys().any(is_lock)), "{delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_neither_for_an_idle_future_nor_for_a_node_that_it_never_reached() {
    let cluster = new_cluster(3);
    let (_, locker) = process(&cluster).await;
    cluster.crash(2);
    sleep(MS(1_000)).await;
    let mut acquire = Box::pin(locker.acquire("r"));
    timeout(Duration::ZERO, &mut acquire).await.unwrap_err();
    eventually_async("the copy", MS(60_000), || cluster.keys(0).contains_key(LOCK)).await;
    assert_eq!(timeout(MS(1_000), locker.shutdown()).await.unwrap().unanswered, []);
    assert!(!(0..2).any(|node| cluster.keys(node).contains_key(LOCK)));
}

/// Counts the pages of scans that a trace shows on the given way.
fn scans(trace: &str, way: &str) -> usize {
    trace.lines().filter(|line| line.contains(way) && line.contains("Command(SCAN ")).count()
}
