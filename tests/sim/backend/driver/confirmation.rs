//! A deposed master keeps replying, so its replies count only after its peers have confirmed it.

use std::{assert_matches, cell::RefCell, time::Duration};

use futures::future::join_all;
use quorumlock::{
    LockGuard, Locker, OnceError,
    sim::{LinkFaults, SimClient, SimCluster},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep, timeout};

use crate::{fixture::process_with, support::timing::MS};

const TTL: Duration = Duration::from_secs(10);
const KEY: &str = "quorumlock:lock:r";

async fn ready_client(cluster: &SimCluster) -> (SimClient, Locker) {
    let (client, locker) = process_with(cluster, Locker::builder().wait_timeout(4 * TTL)).await;
    locker.wait_until_ready().await.unwrap();
    (client, locker)
}

async fn start() -> (SimCluster, SimClient, Locker) {
    let cluster = SimCluster::deployment(2, 0);
    let (client, locker) = ready_client(&cluster).await;
    (cluster, client, locker)
}

/// Returns a guard whose first renewal is about to be sent.
async fn hold_until_renewal(locker: &Locker) -> LockGuard {
    let guard = locker.acquire("r").await.unwrap();
    sleep(TTL / 3 - MS(20)).await;
    guard
}

async fn assert_never_renewed(guard: &LockGuard) {
    let lost = timeout(guard.remaining() + MS(1), guard.lost()).await;
    assert!(lost.is_ok(), "an unconfirmed renewal counted");
}

#[tokio::test(start_paused = true)]
async fn confirmation_delays_the_grant_and_uses_up_validity() {
    let (_cluster, client, locker) = start().await;
    client.set_peer_latency(MS(75));
    let started = Instant::now();
    let guard = locker.try_acquire("r").await.unwrap();
    assert!(started.elapsed() >= MS(150));
    assert!(guard.remaining() + started.elapsed() < TTL);
    client.set_peer_latency(MS(500));
    assert!(locker.try_acquire("other").await.unwrap_err().is_no_quorum());
}

#[tokio::test(start_paused = true)]
async fn grant_by_a_deposed_master_does_not_count() {
    let (cluster, _client, locker) = start().await;
    cluster.fail_over(1);
    let failed_over = Instant::now();
    assert!(locker.try_acquire("r").await.unwrap_err().is_no_quorum());
    assert!(cluster.keys(0).contains_key(KEY), "the deposed master did not grant");
    let _guard = locker.acquire("r").await.unwrap();
    assert!(failed_over.elapsed() >= TTL && cluster.keys(1).contains_key(KEY));
}

#[tokio::test(start_paused = true)]
async fn hand_off_by_a_deposed_master_does_not_count() {
    let (cluster, _client, locker) = start().await;
    let (_, standby) = ready_client(&cluster).await;
    let guard = locker.acquire("r").await.unwrap();
    let waiter = tokio::spawn(async move { standby.acquire("r").await.unwrap() });
    sleep(MS(100)).await;
    cluster.fail_over(1);
    let failed_over = Instant::now();
    let owner = cluster.keys(0)[KEY].clone();
    drop(guard);
    sleep(MS(2)).await;
    assert_ne!(cluster.keys(0)[KEY], owner, "the deposed master did not hand off");
    let _next = waiter.await.unwrap();
    assert!(failed_over.elapsed() >= TTL && cluster.keys(1).contains_key(KEY));
}

#[tokio::test(start_paused = true)]
async fn renewal_by_a_deposed_master_does_not_count() {
    let (cluster, client, locker) = start().await;
    let guard = hold_until_renewal(&locker).await;
    client.set_peer_latency(MS(50));
    client.set_link(1, LinkFaults::partitioned());
    cluster.fail_over(1);
    assert_never_renewed(&guard).await;
    assert!(cluster.pttl(0, KEY) > 3_000, "the deposed master did not renew");
}

#[tokio::test(start_paused = true)]
async fn late_renewal_on_a_retired_link_does_not_bypass_confirmation() {
    let (cluster, client, locker) = start().await;
    let guard = hold_until_renewal(&locker).await;
    client.set_link(0, LinkFaults::partitioned());
    client.set_link(1, LinkFaults::partitioned());
    cluster.fail_over(1);
    sleep(MS(4_000)).await;
    client.set_link(0, LinkFaults::default());
    assert_never_renewed(&guard).await;
    assert!(cluster.pttl(0, KEY) > 3_000, "the deposed master did not renew");
}

#[tokio::test(start_paused = true)]
async fn completion_record_on_a_deposed_master_does_not_count() {
    let (cluster, client, locker) = start().await;
    client.set_link(1, LinkFaults::partitioned());
    let job = async |_: &mut LockGuard| {
        cluster.fail_over(1);
        Ok::<(), ()>(())
    };
    let result = locker.once("r", 100 * TTL, job).await;
    assert_matches!(result, Err(OnceError::NotRemembered { .. }));
    assert!(cluster.keys(0).contains_key("quorumlock:done:r"));
}

#[tokio::test(start_paused = true)]
async fn replicated_lock_survives_a_failover() {
    let (cluster, _client, locker) = start().await;
    let guard = locker.acquire("r").await.unwrap();
    cluster.replicate_to(1);
    cluster.fail_over(1);
    sleep(3 * TTL).await;
    guard.release().await.unwrap();
}

/// Promotes replicas with current, stale or no data, while clients are slow or partitioned.
async fn inject_faults(cluster: &SimCluster, clients: &[(SimClient, Locker)], rng: &mut StdRng) {
    for _ in 0..20 {
        sleep(MS(rng.random_range(0..8_000))).await;
        let node = rng.random_range(0..cluster.len());
        let (client, _) = &clients[rng.random_range(0..clients.len())];
        match rng.random_range(0..8) {
            0 => cluster.fail_over(node),
            1 => {
                cluster.replicate_to(node);
                cluster.fail_over(node);
            }
            2 => cluster.replicate_to(node),
            3 => client.set_peer_latency(MS(rng.random_range(1..120))),
            4 => client.set_peer_latency(MS(rng.random_range(1..15_000))),
            5 => client.set_link(node, LinkFaults::partitioned()),
            6 => client.reset_link(node),
            _ => client.set_link(node, LinkFaults::latency(1, 40)),
        }
    }
    for (client, _) in clients {
        client.set_peer_latency(MS(1));
        (0..cluster.len()).for_each(|node| client.set_link(node, LinkFaults::default()));
    }
}

/// Returns the number of acquisitions during the faults.
async fn run_schedule(seed: u64) -> usize {
    let cluster: SimCluster = SimCluster::deployment(3, seed);
    let clients: Vec<(SimClient, Locker)> = join_all((0..3).map(|_| ready_client(&cluster))).await;
    let guards: RefCell<Vec<Option<LockGuard>>> = RefCell::default();
    let contend = async |locker: &Locker, mut rng: StdRng| loop {
        let Ok(guard) = locker.acquire("r").await else { continue };
        // Loss is permanent, so an overlap always shows at the later acquisition.
        assert!(
            guards.borrow().iter().flatten().all(LockGuard::is_lost),
            "seed {seed}: two holders"
        );
        let index = guards.borrow().len();
        guards.borrow_mut().push(Some(guard));
        let longest: u64 = if rng.random_bool(0.3) { 40_000 } else { 1_000 };
        sleep(MS(rng.random_range(1..longest))).await;
        guards.borrow_mut()[index] = None;
    };
    let mut rng = StdRng::seed_from_u64(seed);
    let workload = join_all(
        clients.iter().map(|(_, locker)| contend(locker, StdRng::seed_from_u64(rng.random()))),
    );
    tokio::select! {
        biased;
        () = inject_faults(&cluster, &clients, &mut rng) => {}
        _ = workload => {}
    }
    let acquisitions = guards.take().len();
    // The slowest confirmation, followed by a quarantine.
    sleep(5 * TTL).await;
    for (_, locker) in clients.iter().chain([&ready_client(&cluster).await]) {
        let guard = locker.try_acquire("r").await;
        guard.unwrap_or_else(|error| panic!("seed {seed}: {error}")).release().await.unwrap();
    }
    acquisitions
}

#[test]
#[ignore = "slow"]
fn failover_schedules_preserve_exclusion_and_recover() {
    let run = |seed: u64| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(run_schedule(seed))
    };
    let seeds = crate::support::seeds::short_or_long(10, 30);
    let acquisitions: usize = (0..seeds).map(run).sum();
    assert!(acquisitions as u64 > 2 * seeds, "only {acquisitions} acquisitions");
}

#[tokio::test(start_paused = true)]
async fn refused_clients_leave_a_deposed_master_at_their_next_request() {
    for is_waiting in [true, false] {
        let (cluster, _client, locker) = start().await;
        cluster.set_key(0, KEY, Some(&format!("{:032}@crashed", 7)), Some(TTL));
        let acquire = async {
            if is_waiting {
                drop(locker.acquire("r").await);
            }
            loop {
                locker.try_acquire("r").await.unwrap_err();
                sleep(MS(100)).await;
            }
        };
        let fail_over = async {
            sleep(MS(100)).await;
            cluster.fail_over(1);
            sleep(MS(2_100)).await;
        };
        tokio::select! {
            _ = acquire => {}
            () = fail_over => {}
        }
        assert!(!locker.is_ready(), "the new master's quarantine has not begun");
    }
}
