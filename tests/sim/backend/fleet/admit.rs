//! Ending the quarantine that a long TTL causes, as `quorumlock fleet admit` does.
#![cfg(feature = "cli")]

use std::{assert_matches, time::Duration};

use quorumlock::{
    LockOptions, Locker, LockerBuilder, NodeState,
    internal::AdmitError,
    sim::{LinkFaults, Persistence, SimCluster},
};
use tokio::time::{Instant, sleep};

use crate::{
    fixture::{connect_with, new_cluster},
    support::{quarantine::connect_despite_quarantine, timing::SECS},
};

const LONG: Duration = Duration::from_secs(59);
const MARKER: &str = "quorumlock:marker";

fn long() -> LockOptions {
    LockOptions::new().ttl(LONG)
}

/// The settings of a program with long TTLs.
fn long_program() -> LockerBuilder {
    Locker::builder().max_ttl(LONG)
}

/// Returns a default client that has adopted the `max_ttl` of a program that has since stopped.
async fn client_with_long_record(cluster: &SimCluster) -> Locker {
    connect_with(cluster, long_program()).await.shutdown().await;
    connect_with(cluster, Locker::builder()).await
}

async fn restart(cluster: &SimCluster, nodes: impl IntoIterator<Item = usize>) {
    for node in nodes {
        cluster.crash(node);
        cluster.restart(node);
    }
    sleep(SECS(1)).await;
}

async fn admit(cluster: &SimCluster) -> Result<(), AdmitError> {
    Locker::builder().sim(cluster).prepare_admit().await?.apply().await
}

/// Returns the remaining quarantine of a node in whole seconds.
fn quarantine(locker: &Locker, node: usize) -> u64 {
    let state = locker.nodes().remove(node).state;
    let NodeState::Quarantined { until: Some(until), .. } = state else { panic!("{state}") };
    (until - Instant::now()).as_secs()
}

fn marker(cluster: &SimCluster, node: usize) -> String {
    cluster.keys(node)[MARKER].clone()
}

#[tokio::test(start_paused = true)]
async fn admit_ends_a_long_quarantine_and_clients_discard_the_ttl() {
    for (nodes, persistence) in
        [(1, Persistence::None), (1, Persistence::Always), (3, Persistence::None)]
    {
        let cluster = new_cluster(nodes);
        (0..nodes).for_each(|node| cluster.set_persistence(node, persistence));
        let locker = client_with_long_record(&cluster).await;
        let observer = connect_with(&cluster, Locker::builder()).await;
        if persistence == Persistence::Always {
            cluster.set_key(0, "quorumlock:max", Some(&(1_u64 << 52).to_string()), None);
        }
        let token = locker.acquire_fenced("r").await.unwrap().token();
        sleep(SECS(6)).await;
        restart(&cluster, 0..nodes).await;
        assert!(quarantine(&locker, 0) > 50);
        let (waiting, started) = (marker(&cluster, 0), Instant::now());
        cluster.set_key(0, MARKER, Some(&format!("{waiting}\nfuture: line")), None);
        admit(&cluster).await.unwrap();
        assert!((Duration::from_millis(10_102)..SECS(11)).contains(&started.elapsed()));
        sleep(SECS(1)).await;
        let next = locker.try_acquire_fenced("r").await.unwrap().token();
        assert!(next > token, "{next} after {token}");
        sleep(SECS(20)).await;
        let admitted = marker(&cluster, 0);
        assert!(admitted.contains("longest_ttl_ms: 10000\n"), "{admitted}");
        assert!(admitted.contains("future: line") && admitted[..32] != waiting[..32]);
        restart(&cluster, 0..nodes).await;
        assert_eq!([&locker, &observer].map(|client| quarantine(client, 0)), [9, 9]);
    }
}

#[tokio::test(start_paused = true)]
async fn admit_ends_an_outage_while_a_node_is_down() {
    let cluster = new_cluster(3);
    let locker = client_with_long_record(&cluster).await;
    cluster.crash(2);
    restart(&cluster, [0]).await;
    admit(&cluster).await.unwrap();
    sleep(SECS(6)).await;
    assert!(locker.is_ready());
    restart(&cluster, [0]).await;
    assert_eq!(quarantine(&locker, 0), 9);
    cluster.crash(1);
    assert_matches!(admit(&cluster).await, Err(AdmitError::Node { .. }));
}

#[tokio::test(start_paused = true)]
async fn admit_ends_the_quarantine_of_a_first_eviction_for_good() {
    let cluster = new_cluster(1);
    let locker = client_with_long_record(&cluster).await;
    cluster.set_eviction_policy(0, "volatile-lru");
    sleep(SECS(6)).await;
    cluster.evict(0, |_| false);
    sleep(SECS(6)).await;
    let started = Instant::now();
    admit(&cluster).await.unwrap();
    assert!(started.elapsed() > SECS(15), "unmirrored locks may be renewed for 5 s");
    cluster.evict(0, |_| false);
    sleep(SECS(6)).await;
    assert!(locker.is_ready());
}

#[tokio::test(start_paused = true)]
async fn admit_keeps_ordinary_locks() {
    let cluster = new_cluster(3);
    let locker = client_with_long_record(&cluster).await;
    let guard = locker.acquire("r").await.unwrap();
    restart(&cluster, [0]).await;
    admit(&cluster).await.unwrap();
    sleep(SECS(20)).await;
    assert!(locker.nodes().iter().all(|node| node.state == NodeState::Voting));
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn admit_refuses_a_stored_lock_with_a_long_ttl() {
    let cluster = new_cluster(1);
    assert_eq!(admit(&cluster).await, Err(AdmitError::NoFleet));
    let process = cluster.client();
    let locker = long_program().sim_client(&process).connect().await.unwrap();
    let plan = Locker::builder().sim(&cluster).prepare_admit().await.unwrap();
    let _guard = locker.with_options(long()).acquire("long").await.unwrap();
    process.set_link(0, LinkFaults::partitioned());
    for result in
        [Locker::builder().sim(&cluster).prepare_admit().await.map(drop), plan.apply().await]
    {
        assert_matches!(result, Err(AdmitError::Held { lock: Some(_), .. }));
    }
    Locker::builder().sim(&cluster).ttl(LONG).prepare_admit().await.unwrap().apply().await.unwrap();
    assert!(marker(&cluster, 0).contains("longest_ttl_ms: 59000\n"));
}

#[tokio::test(start_paused = true)]
async fn connected_holder_of_a_lost_long_lock_stops_admit() {
    for is_extended in [false, true] {
        let cluster = new_cluster(1);
        let locker = long_program().sim(&cluster).without_renewal().connect().await.unwrap();
        let options = if is_extended { LockOptions::new() } else { long() };
        let mut guard = locker.with_options(options).acquire("long").await.unwrap();
        if is_extended {
            guard.extend(LONG).await.unwrap();
        }
        locker.with_options(long()).acquire("other").await.unwrap().release().await.unwrap();
        restart(&cluster, [0]).await;
        assert_eq!(admit(&cluster).await, Err(AdmitError::Held { lock: None, ttl: LONG }));
        assert!(!guard.is_lost() && quarantine(&locker, 0) > 40);
        drop(guard);
        admit(&cluster).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn lost_guard_stops_admit_only_until_its_validity_ends() {
    let cluster = new_cluster(1);
    let locker = connect_with(&cluster, long_program()).await;
    let guard = locker.with_options(long()).acquire("long").await.unwrap();
    let valid_until = Instant::now() + guard.remaining();
    cluster.delete_key(0, "quorumlock:lock:long");
    guard.lost().await;
    assert_eq!(admit(&cluster).await, Err(AdmitError::Held { lock: None, ttl: LONG }));
    sleep(valid_until - Instant::now()).await;
    admit(&cluster).await.unwrap();
    drop(guard);
}

#[tokio::test(start_paused = true)]
async fn long_ttl_is_recorded_again_before_it_is_used() {
    let cluster = new_cluster(1);
    let locker = connect_with(&cluster, long_program()).await;
    admit(&cluster).await.unwrap();
    let guard = locker.with_options(long()).acquire("long").await.unwrap();
    assert!(marker(&cluster, 0).contains("longest_ttl_ms: 59000\n"));
    guard.release().await.unwrap();
    sleep(SECS(10)).await;
    restart(&cluster, [0]).await;
    assert!(quarantine(&locker, 0) > 50);
}

#[tokio::test(start_paused = true)]
async fn ttl_that_is_recorded_after_admit_outlasts_a_stale_snapshot() {
    let cluster = new_cluster(1);
    cluster.set_persistence(0, Persistence::Always);
    let locker = client_with_long_record(&cluster).await;
    admit(&cluster).await.unwrap();
    let snapshot = marker(&cluster, 0);
    connect_with(&cluster, long_program()).await.shutdown().await;
    sleep(SECS(10)).await;

    cluster.set_key(0, MARKER, Some(&snapshot), None);
    restart(&cluster, [0]).await;
    assert!(quarantine(&locker, 0) > 50);
}

#[tokio::test(start_paused = true)]
async fn holder_that_missed_admit_writes_its_ttl_back() {
    let cluster = new_cluster(1);
    let process = cluster.client();
    let locker = long_program().sim_client(&process).without_renewal().connect().await.unwrap();
    let _guard = locker.with_options(long()).acquire("long").await.unwrap();
    process.set_link(0, LinkFaults::partitioned());
    cluster.delete_key(0, "quorumlock:lock:long");
    admit(&cluster).await.unwrap();
    process.set_link(0, LinkFaults::default());
    sleep(SECS(10)).await;
    assert!(marker(&cluster, 0).contains("longest_ttl_ms: 59000\n"));
}

#[tokio::test(start_paused = true)]
async fn data_loss_during_the_wait_stops_admit() {
    let cluster = new_cluster(1);
    cluster.set_persistence(0, Persistence::Always);
    client_with_long_record(&cluster).await.shutdown().await;
    let lose_data = async {
        sleep(SECS(5)).await;
        restart(&cluster, [0]).await;
    };
    let (result, ()) = tokio::join!(admit(&cluster), lose_data);
    assert_matches!(result, Err(AdmitError::Changed { .. }));
    admit(&cluster).await.unwrap();
    assert!(connect_with(&cluster, Locker::builder()).await.is_ready());
}

#[tokio::test(start_paused = true)]
async fn errors_state_the_cost_of_a_long_ttl_and_the_remedy() {
    let cluster = new_cluster(1);
    let error =
        Locker::builder().sim(&cluster).ttl(SECS(840)).connect().await.unwrap_err().to_string();
    assert!(
        error.contains("max_ttl of at least 840s") && error.contains("no locks for that long"),
        "{error}"
    );
    let locker = connect_with(&cluster, Locker::builder().max_ttl(SECS(840))).await;
    sleep(SECS(850)).await;
    restart(&cluster, [0]).await;
    let error = locker.try_acquire("r").await.unwrap_err().to_string();
    assert!(error.contains("quorumlock fleet admit"), "{error}");
    let warnings = locker.diagnose().await.remove(0).warnings;
    assert!(warnings.iter().any(|text| text.starts_with("max_ttl is 840 s")), "{warnings:?}");
    admit(&cluster).await.unwrap();
    sleep(SECS(1)).await;
    assert!(locker.is_ready());
}

#[tokio::test(start_paused = true)]
async fn admit_fails_if_a_second_command_erases_an_objection() {
    let cluster = new_cluster(1);
    let process = cluster.client();
    let locker = long_program().sim_client(&process).without_renewal().connect().await.unwrap();
    let guard = locker.with_options(long()).acquire("long").await.unwrap();
    restart(&cluster, [0]).await;
    let second = async {
        sleep(SECS(9)).await;
        assert!(marker(&cluster, 0).contains("held_ttl_ms: 59000"));
        // The holder does not repeat its objection before the first command has finished.
        process.pause();
        let resume = async {
            sleep(SECS(2)).await;
            process.resume();
        };
        tokio::join!(admit(&cluster), resume).0
    };
    let (first, second) = tokio::join!(admit(&cluster), second);
    assert_matches!(first, Err(AdmitError::Changed { .. }));
    assert_eq!(second, Err(AdmitError::Held { lock: None, ttl: LONG }));
    assert!(!guard.is_lost() && quarantine(&locker, 0) > 30);
}

#[tokio::test(start_paused = true)]
async fn admit_changes_no_node_if_one_announcement_was_replaced() {
    let cluster = new_cluster(3);
    client_with_long_record(&cluster).await.shutdown().await;
    restart(&cluster, 0..3).await;
    drop(connect_despite_quarantine(long_program().sim(&cluster)).await);
    // Replace the announcement on the last node, as an objection does.
    let announce = async {
        sleep(SECS(5)).await;
        let announced = marker(&cluster, 2);
        let lines = announced.lines().filter(|line| !line.starts_with("held_ttl_ms: "));
        let replaced = lines.chain(["held_ttl_ms: 10000"]).collect::<Vec<_>>().join("\n");
        cluster.set_key(2, MARKER, Some(&replaced), None);
    };
    let (result, ()) = tokio::join!(admit(&cluster), announce);
    assert_matches!(result, Err(AdmitError::Changed { .. }));
    assert!((0..3).all(|node| marker(&cluster, node).contains("state: waiting")));
}

#[tokio::test(start_paused = true)]
async fn ttl_above_the_recorded_one_lengthens_no_quarantine() {
    for (nodes, is_noticed) in [(1, true), (1, false), (3, true), (3, false)] {
        let cluster = new_cluster(nodes);
        (0..nodes).for_each(|node| cluster.set_persistence(node, Persistence::Always));
        let former = connect_with(&cluster, long_program()).await;
        if !is_noticed {
            former.shutdown().await;
        }
        restart(&cluster, [0]).await;

        let plan = Locker::builder().sim(&cluster).ttl(SECS(300)).prepare_admit().await.unwrap();
        let observe = async {
            sleep(SECS(1)).await;
            let locker = Locker::builder().sim(&cluster).connect_lazy().unwrap();
            sleep(SECS(10)).await;
            assert!(quarantine(&locker, 0) < LONG.as_secs(), "{nodes} nodes, {is_noticed}");
            locker
        };
        let (result, locker) = tokio::join!(plan.apply(), observe);
        result.unwrap();

        sleep(SECS(10)).await;
        restart(&cluster, [0]).await;
        assert_eq!(quarantine(&locker, 0), LONG.as_secs() - 1, "{nodes} nodes, {is_noticed}");
    }
}

#[tokio::test(start_paused = true)]
async fn admit_admits_no_node_before_its_wait() {
    let cluster = new_cluster(1);
    let locker = connect_with(&cluster, Locker::builder()).await;
    restart(&cluster, [0]).await;
    locker.shutdown().await;
    sleep(SECS(20)).await;

    let check = async {
        sleep(SECS(5)).await;
        assert!(marker(&cluster, 0).contains("state: waiting"));
    };
    tokio::join!(admit(&cluster), check).0.unwrap();
}
