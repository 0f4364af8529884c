//! Servers that have lost all their data never pass for new ones.

use std::time::Duration;

use quorumlock::{
    FencedGuard, Locker, LockerBuilder,
    sim::{LinkFaults, Persistence, SimCluster},
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{connect_in, connect_with, new_cluster, new_fleet, seeded_cluster, timed},
    support::timing::{MS, SECOND, SECS},
};

/// The quarantine for the default `max_ttl`, including drift.
const QUARANTINE: Duration = Duration::from_millis(10_102);
/// Slack for inspections and round trips.
const SHORT_DELAY: Duration = Duration::from_millis(300);

type Loss = fn(&SimCluster, usize);

fn restart_empty(cluster: &SimCluster, node: usize) {
    cluster.crash(node);
    cluster.restart(node);
}

fn flush_with_scripts(cluster: &SimCluster, node: usize) {
    cluster.flush_all(node);
    cluster.flush_scripts(node);
}

/// Returns a default client's lock, which the servers have lost while that client is cut off.
async fn lost_lock(cluster: &SimCluster, loss: Loss) -> FencedGuard {
    let process = cluster.client();
    let holder = connect_in(&process, Locker::builder()).await;
    let guard = holder.acquire_fenced("r").await.unwrap();
    for node in 0..cluster.len() {
        process.set_link(node, LinkFaults::partitioned());
        loss(cluster, node);
    }
    guard
}

/// Returns whether a new client with these settings gets the lock while `held` is still valid.
async fn overlaps(cluster: &SimCluster, settings: LockerBuilder, held: &FencedGuard) -> bool {
    let rival = connect_with(cluster, settings).await;
    let next = rival.try_acquire_fenced("r").await.unwrap();
    assert!(next.token() > held.token(), "{} after {}", next.token(), held.token());
    !held.is_lost()
}

#[tokio::test(start_paused = true)]
async fn new_client_outwaits_a_holder_that_is_cut_off() {
    for (seed, nodes) in (0..10).zip([1, 3].into_iter().cycle()) {
        for loss in [restart_empty, flush_with_scripts] {
            let cluster = seeded_cluster(nodes, seed);
            let held = lost_lock(&cluster, loss).await;
            sleep(SECS(seed)).await;
            assert!(!overlaps(&cluster, Locker::builder(), &held).await, "seed {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn short_ttl_does_not_shorten_the_quarantine() {
    for (nodes, is_one_down) in [(1, false), (3, false), (3, true)] {
        let cluster = new_cluster(nodes);
        let held = lost_lock(&cluster, restart_empty).await;
        if is_one_down {
            cluster.crash(2);
        }
        let short = Locker::builder().ttl(SECS(2));
        assert!(!overlaps(&cluster, short, &held).await, "{nodes} nodes, {is_one_down}");
    }
}

#[tokio::test(start_paused = true)]
async fn old_and_empty_standby_is_quarantined() {
    let cluster = SimCluster::deployment(2, 0);
    sleep(SECS(600)).await;
    let held = lost_lock(&cluster, flush_with_scripts).await;
    cluster.fail_over(1);
    assert!(!overlaps(&cluster, Locker::builder(), &held).await);
}

#[tokio::test(start_paused = true)]
async fn running_holder_keeps_its_lock_through_a_flush_of_data_and_scripts() {
    for nodes in [1, 3] {
        let cluster = new_cluster(nodes);
        let holder = connect_with(&cluster, Locker::builder()).await;
        let held = holder.acquire("r").await.unwrap();
        (0..nodes).for_each(|node| flush_with_scripts(&cluster, node));

        let rival = connect_with(&cluster, Locker::builder()).await;
        assert!(rival.try_acquire("r").await.unwrap_err().is_contended());
        assert!(!held.is_lost());
    }
}

#[tokio::test(start_paused = true)]
async fn new_fleet_skips_the_quarantine_after_each_flush_of_all_nodes() {
    for seed in 0..10 {
        let cluster = seeded_cluster(3, seed);
        let locker = connect_with(&cluster, new_fleet()).await;
        for _ in 0..5 {
            (0..3).for_each(|node| cluster.flush_all(node));
            let guard = timeout(SHORT_DELAY, locker.acquire("r")).await.expect("no quarantine");
            guard.unwrap().release().await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_new_fleet_skips_the_quarantine() {
    let cases = [
        (new_fleet(), true),
        (Locker::builder().existing_fleet().new_fleet(), true),
        (new_fleet().existing_fleet(), false),
    ];
    for (settings, is_skipped) in cases {
        let cluster = new_cluster(3);
        let held = lost_lock(&cluster, restart_empty).await;
        let (has_two_holders, waited) = timed(overlaps(&cluster, settings, &held)).await;
        let expected = if is_skipped { Duration::ZERO } else { QUARANTINE };
        assert_eq!(has_two_holders, is_skipped);
        assert!((expected..expected + SHORT_DELAY).contains(&waited), "{waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_clients_share_one_quarantine() {
    for apart in [0, 1, 700, 9_000, 10_100] {
        let cluster = new_cluster(3);
        let start = async |after: u64| {
            sleep(MS(after)).await;
            let locker = connect_with(&cluster, Locker::builder()).await;
            locker.acquire("r").await.unwrap().release().await.unwrap();
        };
        tokio::join!(start(0), start(apart));
        assert!(cluster.now() < QUARANTINE + SHORT_DELAY, "{apart}: {:?}", cluster.now());
    }
}

#[tokio::test(start_paused = true)]
async fn short_lived_clients_eventually_acquire_after_a_restart() {
    let cluster = new_cluster(1);
    cluster.set_persistence(0, Persistence::Always);
    connect_with(&cluster, new_fleet()).await.shutdown().await;
    restart_empty(&cluster, 0);

    let mut successes = Vec::new();
    for _ in 0..30 {
        let locker = Locker::builder().sim(&cluster).connect_lazy().unwrap();
        let outcome = timeout(SECOND * 2, locker.acquire("nightly")).await;
        successes.push(outcome.is_ok_and(|guard| guard.is_ok()));
        locker.shutdown().await;
    }
    assert!(successes[6..].iter().all(|is_locked| *is_locked), "{successes:?}");
}
