//! The bootstrap of remote servers that have just started.

use futures::future::join_all;
use quorumlock::{
    ConnectError, LockGuard, Locker, LockerBuilder,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{Instant, sleep};

use crate::{fixture::seeded_cluster, logs::Logs, support::timing::MS};

fn remote(nodes: usize, seed: u64) -> SimCluster {
    let cluster = seeded_cluster(nodes, seed);
    cluster.set_remote();
    cluster
}

/// Returns a default client's lock, which the servers have lost while the client is cut off.
async fn lost_lock(cluster: &SimCluster) -> LockGuard {
    let process = cluster.client();
    let holder = Locker::builder().sim_client(&process).connect().await.unwrap();
    let guard = holder.acquire("r").await.unwrap();
    for node in 0..cluster.len() {
        process.set_link(node, LinkFaults::partitioned());
        cluster.crash(node);
        cluster.restart(node);
    }
    guard
}

#[tokio::test(start_paused = true)]
async fn young_server_outwaits_a_holder_that_is_cut_off() {
    for (seed, nodes) in (0..20).zip([1, 3].into_iter().cycle()) {
        let cluster = remote(nodes, seed);
        let guard = lost_lock(&cluster).await;
        sleep(MS(seed * 500)).await;
        let other = Locker::builder().sim(&cluster).connect().await.unwrap();
        let _next = other.try_acquire("r").await.unwrap();
        assert!(guard.is_lost(), "two holders with seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn short_ttl_does_not_bypass_the_wait_for_young_servers() {
    // An unreachable node and `existing_fleet` both replace the bootstrap with a quarantine.
    for (nodes, is_existing, has_marker) in
        [(1, true, false), (1, true, true), (3, true, false), (3, false, false)]
    {
        let cluster = remote(nodes, 0);
        let guard = lost_lock(&cluster).await;
        if has_marker {
            let _first = Locker::builder().sim(&cluster).connect_lazy().unwrap();
            sleep(MS(100)).await;
        }

        let mut builder = Locker::builder().sim(&cluster).ttl(MS(2_000));
        if is_existing {
            builder = builder.existing_fleet();
        } else {
            cluster.crash(2);
        }
        let _next = builder.connect().await.unwrap().try_acquire("r").await.unwrap();
        assert!(guard.is_lost(), "{nodes} {is_existing} {has_marker}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn clients_that_start_together_can_lock_once_connected() {
    for (seed, late_by) in (0..12).zip([0, 500, 2_000, 9_000].into_iter().cycle()) {
        let cluster = remote(3, seed);
        cluster.crash(2);
        let last_node = async {
            sleep(MS(late_by)).await;
            cluster.restart(2);
        };
        let start = async |after: u64| {
            sleep(MS(after)).await;
            let process = cluster.client();
            (0..3).for_each(|node| process.set_link(node, LinkFaults::latency(1, 1 + seed)));
            let locker = Locker::builder().sim_client(&process).connect().await.unwrap();
            let guard = locker.try_acquire(&after.to_string()).await;
            assert!(guard.is_ok(), "seed {seed}, after {after} ms: {guard:?}");
        };
        tokio::join!(last_node, join_all([0, 1, 30, 1_500, 6_000, 10_100].map(start)));
    }
}

#[tokio::test(start_paused = true)]
async fn connect_awaits_neither_a_longer_quarantine_nor_a_young_minority() {
    let cluster = remote(1, 0);
    let builder = Locker::builder().sim(&cluster).existing_fleet().max_ttl(MS(12_000));
    assert!(!builder.connect().await.unwrap().is_ready());
    assert!(cluster.now() < MS(300));

    let cluster = remote(3, 0);
    Locker::builder().sim(&cluster).connect().await.unwrap().shutdown().await;
    cluster.crash(0);
    cluster.restart(0);
    let started = Instant::now();
    assert!(Locker::builder().sim(&cluster).connect().await.unwrap().is_ready());
    assert!(started.elapsed() < MS(500));
}

#[tokio::test(start_paused = true)]
async fn connect_waits_only_for_young_servers() {
    type Options = fn(LockerBuilder) -> LockerBuilder;
    let cases: [(usize, u64, Options, u64); 11] = [
        (1, 0, |builder| builder, 10_100),
        (1, 0, |builder| builder.connect_timeout(MS(500)), 10_100),
        (1, 15_000, |builder| builder, 10_100),
        (1, 298_000, |builder| builder, 10_100),
        (1, 301_000, |builder| builder, 1_000),
        (1, 0, |builder| builder.max_ttl(MS(3_600_000)), 10_100),
        (1, 0, |builder| builder.ttl(MS(2_000)).max_ttl(MS(2_000)), 2_000),
        (1, 0, LockerBuilder::new_fleet, 0),
        (3, 0, |builder| builder, 10_100),
        (3, 301_000, |builder| builder, 1_000),
        (3, 0, LockerBuilder::new_fleet, 0),
    ];
    for (case, (nodes, age, options, expected)) in cases.into_iter().enumerate() {
        let warnings = Logs::default();
        let _default = warnings.capture_warnings();
        let cluster = remote(nodes, 0);
        sleep(MS(age)).await;
        let started = Instant::now();
        let locker = options(Locker::builder().sim(&cluster)).connect().await.unwrap();
        let waited = started.elapsed();
        assert!((MS(expected)..MS(expected + 300)).contains(&waited), "{case}: {waited:?}");
        drop(locker.try_acquire("r").await.unwrap());
        let logged =
            warnings.messages().iter().filter(|line| line.contains("just started")).count();
        assert_eq!(logged, usize::from(expected > 1_000), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn lazy_client_reports_and_awaits_a_young_server() {
    let cluster = remote(1, 0);
    // The startup ends with the failed connection, so later attempts do not wait.
    cluster.crash(0);
    let locker = Locker::builder().sim(&cluster).connect_lazy().unwrap();
    locker.try_acquire("r").await.unwrap_err();
    cluster.restart(0);
    sleep(MS(2_000)).await;
    let error = locker.try_acquire("r").await.unwrap_err().to_string();
    assert!(error.contains("just started") && error.contains("wait_until_ready()"), "{error}");
    let (ready, guard) = tokio::join!(locker.wait_until_ready(), locker.acquire("r"));
    assert!(ready.is_ok() && guard.is_ok() && cluster.now() > MS(10_100));
}

#[tokio::test(start_paused = true)]
async fn inspecting_client_reports_a_young_server_without_waiting() {
    let cluster = remote(1, 0);
    let inspect = || Locker::builder().sim(&cluster).inspect_only();
    let observer = inspect().connect().await.unwrap();
    let state = observer.nodes().remove(0).state.to_string();
    assert!(!observer.is_ready() && state.contains("just started"), "{state}");
    assert!(inspect().new_fleet().connect().await.unwrap().is_ready());
    assert!(cluster.now() < MS(1_000));
    sleep(MS(16_000)).await;
    assert!(observer.is_ready() && inspect().connect().await.unwrap().is_ready());
}

#[tokio::test(start_paused = true)]
async fn clock_step_does_not_age_an_inspected_server() {
    let cluster = remote(1, 0);
    let locker = Locker::builder().sim(&cluster).connect_lazy().unwrap();
    sleep(MS(500)).await;
    cluster.jump_clock(0, 600_000);
    locker.wait_until_ready().await.unwrap();
    assert!(cluster.now() > MS(10_100));
}

#[tokio::test(start_paused = true)]
async fn empty_master_of_a_later_epoch_is_awaited_too() {
    let cluster = SimCluster::deployment(2, 0);
    cluster.set_remote();
    cluster.fail_over(1);
    let guard = lost_lock(&cluster).await;

    let other = Locker::builder().sim(&cluster).ttl(MS(2_000)).connect().await.unwrap();
    let _next = other.try_acquire("r").await.unwrap();
    assert!(guard.is_lost());
}

#[tokio::test(start_paused = true)]
async fn wait_for_young_servers_outlasts_a_reset_connection() {
    for nodes in [1, 3] {
        let cluster = remote(nodes, 0);
        let process = cluster.client();
        let reset = async {
            sleep(MS(6_000)).await;
            (0..nodes).for_each(|node| process.reset_link(node));
        };
        let (locker, ()) = tokio::join!(Locker::builder().sim_client(&process).connect(), reset);
        drop(locker.unwrap().try_acquire("r").await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_young_server_that_stays_down_is_bounded() {
    let cluster = remote(1, 0);
    let crash = async {
        sleep(MS(6_000)).await;
        cluster.crash(0);
    };
    let (result, ()) = tokio::join!(Locker::builder().sim(&cluster).connect(), crash);
    let Err(ConnectError::NoQuorum { waited, .. }) = result else { panic!("{result:?}") };
    assert_eq!(waited, MS(17_000));
    assert!(cluster.now() < MS(17_100));
}
