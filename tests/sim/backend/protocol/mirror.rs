//! Locks and job records survive eviction, and a node that loses the mirror stops voting.

use std::{assert_matches, time::Duration};

use futures::future::join_all;
use quorumlock::{
    Locker, NodeState, Once,
    sim::{LinkFaults, Persistence, SimCluster},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    fixture::{connect, connect_with, new_cluster, patient, process_with, seeded_cluster},
    support::timing::{HOUR, MS, SECS},
};

const KEY: &str = "quorumlock:lock:x";
const MARKER: &str = "quorumlock:marker";
const MIRROR: &str = "quorumlock:mirror";

fn evicting(nodes: usize, seed: u64, policy: &str) -> SimCluster {
    let cluster = seeded_cluster(nodes, seed);
    (0..nodes).for_each(|node| cluster.set_eviction_policy(node, policy));
    cluster
}

fn cache() -> SimCluster {
    evicting(1, 0, "volatile-lru")
}

fn evict_all(cluster: &SimCluster) {
    (0..cluster.len()).for_each(|node| cluster.evict(node, |_| true));
}

fn entries(cluster: &SimCluster) -> usize {
    cluster.keys(0)[MIRROR].lines().filter(|line| line.starts_with("=quorumlock:lock:")).count()
}

/// Tries new names for `duration`. Returns the errors.
async fn refusals(locker: &Locker, duration: Duration, mut before: impl FnMut()) -> Vec<String> {
    let (end, mut errors) = (Instant::now() + duration, Vec::new());
    while Instant::now() < end {
        before();
        match locker.try_acquire_fenced(&format!("{:?}", end - Instant::now())).await {
            Ok(guard) => guard.release().await.unwrap(),
            Err(error) => errors.push(error.to_string()),
        }
        sleep(MS(100)).await;
    }
    errors
}

#[tokio::test(start_paused = true)]
async fn free_locks_are_granted_while_cache_entries_are_evicted() {
    for policy in ["volatile-lru", "allkeys-lru"] {
        let cluster = evicting(1, 0, policy);
        let (_, locker) = process_with(&cluster, patient()).await;
        assert_eq!(refusals(&locker, SECS(30), || cluster.evict(0, |_| false)).await, [""; 0]);
        assert_eq!(entries(&cluster), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn server_that_cannot_evict_has_no_mirror() {
    let cluster = new_cluster(1);
    let (_, locker) = process_with(&cluster, patient()).await;
    let _outcome = locker.once("job", HOUR, async |_| Ok::<(), ()>(())).await.unwrap();
    let keys = cluster.keys(0);
    assert!(!keys.contains_key(MIRROR) && !keys[MARKER].contains("mirror"), "{keys:?}");
}

#[tokio::test(start_paused = true)]
async fn evicted_lock_stays_held() {
    for (nodes, batch) in [(1, 1), (1, 128), (3, 128)] {
        let cluster = evicting(nodes, 0, "volatile-lru");
        cluster.send_together(batch);
        let ((_, holder), (_, rival)) =
            (process_with(&cluster, patient()).await, process_with(&cluster, patient()).await);
        let names = ["x", "y", "z"];
        let guards = join_all(names.map(|name| holder.acquire_fenced(name))).await;
        for _ in 0..60 {
            evict_all(&cluster);
            assert!(rival.holder("x").await.unwrap().is_some());
            assert_eq!(rival.holders().await.unwrap().len(), 3);
            assert!(rival.try_acquire("x").await.unwrap_err().is_contended());
            sleep(MS(500)).await;
        }
        for (name, guard) in names.into_iter().zip(guards.into_iter().map(Result::unwrap)) {
            let token = guard.token();
            evict_all(&cluster);
            guard.release().await.unwrap();
            assert!(rival.try_acquire_fenced(name).await.unwrap().token() > token);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn evicted_lock_of_a_dead_holder_expires_on_time() {
    let cluster = cache();
    let ((process, holder), (_, rival)) =
        (process_with(&cluster, patient()).await, process_with(&cluster, patient()).await);
    // No inspection may sweep the entry just after it has expired.
    sleep(SECS(2)).await;
    let _guard = holder.acquire("x").await.unwrap();
    process.kill();
    sleep(MS(9_900)).await;
    evict_all(&cluster);
    assert!(rival.try_acquire("x").await.unwrap_err().is_contended());
    evict_all(&cluster);
    sleep(MS(200)).await;
    assert!(rival.try_acquire("x").await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn handed_off_lock_survives_eviction_and_late_duplicates() {
    for seed in 0..20 {
        let cluster = evicting(1, seed, "volatile-lru");
        let [(_, holder), (paused, older), (process, younger)] = [
            process_with(&cluster, patient()).await,
            process_with(&cluster, patient()).await,
            process_with(&cluster, patient()).await,
        ];
        let first = holder.acquire("x").await.unwrap();
        let mut link = LinkFaults::latency(1, 1);
        (link.duplicate_request, link.duplicate_delay_ms) = (100, 6_000);
        process.set_link(0, link);
        let overtaken = tokio::spawn(async move { older.acquire("x").await.unwrap() });
        sleep(MS(100)).await;
        let waits = tokio::spawn(async move { younger.acquire("x").await.unwrap() });
        // The older waiter loses its place, and returns to the head of the queue after the hand-off.
        paused.pause();
        evict_all(&cluster);
        sleep(MS(4_000 + 100 * seed)).await;
        first.release().await.unwrap();
        evict_all(&cluster);
        assert!(holder.try_acquire("x").await.unwrap_err().is_contended(), "seed {seed}");
        let second = waits.await.unwrap();
        evict_all(&cluster);
        paused.resume();
        assert!(timeout(SECS(6), overtaken).await.is_err(), "seed {seed}: two holders");
        assert!(!second.is_lost());
    }
}

#[tokio::test(start_paused = true)]
async fn force_release_frees_an_evicted_lock() {
    let cluster = cache();
    let ((_, holder), (_, operator)) =
        (process_with(&cluster, patient()).await, process_with(&cluster, patient()).await);
    let guard = holder.acquire("x").await.unwrap();
    let found = operator.holder("x").await.unwrap().unwrap();
    evict_all(&cluster);
    assert_eq!(operator.force_release("x", &found).await.unwrap().done(), 1);
    sleep(SECS(4)).await;
    assert!(guard.is_lost() && entries(&cluster) == 0);
}

#[tokio::test(start_paused = true)]
async fn job_record_survives_eviction_until_it_expires_or_is_reset() {
    let cluster = cache();
    let (_, locker) = process_with(&cluster, patient()).await;
    let has_run = async || {
        evict_all(&cluster);
        locker.once("job", SECS(60), async |_| Ok::<(), ()>(())).await.unwrap() == Once::AlreadyRan
    };
    assert!(!has_run().await && has_run().await);
    assert_eq!(locker.completions().await.unwrap(), ["job"]);
    assert!(locker.reset_completion("job").await.unwrap());
    assert!(!has_run().await);
    sleep(SECS(61)).await;
    assert!(!has_run().await);
}

#[tokio::test(start_paused = true)]
async fn record_is_copied_from_and_into_mirrors() {
    let cluster = evicting(3, 0, "volatile-lru");
    let (_, locker) = process_with(&cluster, patient()).await;
    let run = async || locker.once("job", HOUR, async |_| Ok::<(), ()>(())).await.unwrap();
    let _outcome = run().await;
    for node in 0..3 {
        evict_all(&cluster);
        cluster.crash(node);
        cluster.restart(node);
        sleep(SECS(40)).await;
    }
    evict_all(&cluster);
    assert_eq!(run().await, Once::AlreadyRan);
}

#[tokio::test(start_paused = true)]
async fn entries_of_dead_holders_are_swept() {
    let cluster = cache();
    let ((process, holder), (_, _other)) =
        (process_with(&cluster, patient()).await, process_with(&cluster, patient()).await);
    let names: Vec<String> = (0..100).map(|n| n.to_string()).collect();
    let _guards = join_all(names.iter().map(|name| holder.acquire(name))).await;
    process.kill();
    assert_eq!(entries(&cluster), 100);
    sleep(SECS(20)).await;
    assert_eq!(entries(&cluster), 0);
}

#[tokio::test(start_paused = true)]
async fn lost_state_stops_new_locks_and_keeps_held_ones() {
    for lost in [&[KEY, MIRROR][..], &[KEY, MARKER], &[KEY, MIRROR, MARKER]] {
        let cluster = evicting(1, 0, "allkeys-lru");
        let ((_, holder), (_, rival)) =
            (process_with(&cluster, patient()).await, process_with(&cluster, patient()).await);
        let guard = holder.acquire_fenced("x").await.unwrap();
        cluster.evict(0, |key| lost.contains(&key));
        assert!(rival.try_acquire("x").await.is_err(), "{lost:?}: two holders");
        sleep(SECS(1)).await;
        let error = rival.try_acquire("y").await.unwrap_err().to_string();
        assert!(error.contains("evicted this library's own state"), "{lost:?}: {error}");
        sleep(SECS(20)).await;
        assert!(rival.try_acquire("y").await.is_ok() && !guard.is_lost(), "{lost:?}");
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn tokens_increase_although_the_max_is_evicted() {
    let cluster = evicting(1, 0, "allkeys-lru");
    let (_, locker) = process_with(&cluster, patient()).await;
    let mut last = 0;
    for _ in 0..5 {
        let guard = locker.acquire_fenced("x").await.unwrap();
        assert!(guard.token().get() > last);
        last = guard.token().get();
        guard.release().await.unwrap();
        cluster.evict(0, |key| key != MIRROR && key != MARKER);
    }
}

#[tokio::test(start_paused = true)]
async fn reclaimed_lock_survives_eviction() {
    let cluster = cache();
    let (_, holder) = process_with(&cluster, patient()).await;
    let guard = holder.acquire("x").await.unwrap();
    cluster.crash(0);
    cluster.restart(0);
    for _ in 0..100 {
        sleep(MS(300)).await;
        evict_all(&cluster);
    }
    assert!(
        connect_with(&cluster, patient()).await.try_acquire("x").await.unwrap_err().is_contended()
    );
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn first_eviction_after_a_policy_change_costs_one_quarantine() {
    let cluster = new_cluster(1);
    let (_, locker) = process_with(&cluster, patient()).await;
    let guard = locker.acquire("x").await.unwrap();
    let id = || cluster.keys(0)[MARKER][..32].to_owned();
    let unmirrored = id();
    cluster.set_eviction_policy(0, "volatile-lru");
    assert_eq!(refusals(&locker, SECS(10), || ()).await, [""; 0]);
    assert_ne!(id(), unmirrored, "other clients must inspect the node before they vote");
    let errors = refusals(&locker, SECS(60), || evict_all(&cluster)).await;
    // Clients that do not mirror may renew for 5 s, and their locks then last for the TTL of 10 s.
    assert!((140..160).contains(&errors.len()), "{}", errors.len());
    assert!(errors[10].contains("later evictions cause no quarantine"), "{}", errors[10]);
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn client_without_hash_permissions_starts_a_quarantine_after_each_eviction() {
    for command in ["TIME", "HMGET", "HSET", "HDEL", "HSCAN"] {
        let cluster = cache();
        cluster.deny_command(0, command);
        let (_, locker) = process_with(&cluster, patient()).await;
        for _ in 0..2 {
            locker.acquire("x").await.unwrap().release().await.unwrap();
            evict_all(&cluster);
            sleep(SECS(6)).await;
            assert_matches!(locker.nodes()[0].state, NodeState::Quarantined { .. }, "{command}");
            let error = locker.try_acquire("x").await.unwrap_err().to_string();
            assert!(error.contains("+hmget +hset +hdel +hscan"), "{error}");
        }
    }
}

/// Another client may have held the lock between its eviction and that of the marker.
#[tokio::test(start_paused = true)]
async fn unmirrored_lock_is_not_reclaimed_after_the_marker_is_evicted() {
    let cluster = evicting(1, 0, "allkeys-lru");
    cluster.deny_command(0, "HMGET");
    let (_, locker) = process_with(&cluster, patient()).await;
    let guard = locker.acquire("x").await.unwrap();
    evict_all(&cluster);
    timeout(SECS(10), guard.lost()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn allow_eviction_causes_no_quarantine_beside_a_default_client() {
    let cluster = evicting(1, 0, "allkeys-lru");
    let allowing = Locker::builder().sim(&cluster).allow_eviction().connect().await.unwrap();
    let (_, _default) = process_with(&cluster, patient()).await;
    assert_eq!(refusals(&allowing, SECS(20), || cluster.evict(0, |_| false)).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn evicted_record_is_restored_when_the_server_stops_evicting() {
    let cluster = cache();
    cluster.set_persistence(0, Persistence::Always);
    let (_, locker) = process_with(&cluster, patient()).await;
    let run = async || locker.once("job", HOUR, async |_| Ok::<(), ()>(())).await.unwrap();
    let _outcome = run().await;
    evict_all(&cluster);
    for policy in ["noeviction", "volatile-lru", "noeviction"] {
        cluster.set_eviction_policy(0, policy);
        sleep(SECS(6)).await;
        evict_all(&cluster);
    }
    cluster.crash(0);
    cluster.restart(0);
    sleep(SECS(20)).await;
    let keys = cluster.keys(0);
    assert!(!keys[MARKER].contains("mirror") && !keys[MIRROR].contains("done:"), "{keys:?}");
    assert_eq!(run().await, Once::AlreadyRan);
}

#[tokio::test(start_paused = true)]
async fn abandoned_mirror_does_not_restore_a_detached_lock() {
    for is_trusted in [false, true] {
        let cluster = cache();
        cluster.set_persistence(0, Persistence::Always);
        let builder = Locker::builder().sim(&cluster);
        let builder = if is_trusted { builder.trust_durability() } else { builder };
        let locker = builder.connect().await.unwrap();
        let job = async || locker.once("job", HOUR, async |_| Ok::<(), ()>(())).await.unwrap();
        let _outcome = job().await;
        let ticket = locker.acquire("x").await.unwrap().detach(24 * HOUR).await.unwrap();

        cluster.crash(0);
        cluster.set_eviction_policy(0, "noeviction");
        cluster.restart(0);
        sleep(SECS(20)).await;
        assert_eq!(locker.resume(&ticket).await.is_ok(), is_trusted);
        let token = locker.acquire_fenced("x").await.unwrap().token();

        cluster.set_eviction_policy(0, "volatile-lru");
        sleep(SECS(20)).await;
        assert!(locker.try_acquire_fenced("x").await.unwrap().token() > token);
        assert_eq!(job().await, Once::AlreadyRan);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_inspection_keeps_the_locks_of_a_mirror_that_is_in_use_again() {
    for delay in (0..3_000).step_by(100) {
        let cluster = new_cluster(1);
        connect_with(&cluster, patient()).await.shutdown().await;
        cluster.set_eviction_policy(0, "volatile-lru");
        let distant = cluster.client();
        distant.set_link(0, LinkFaults::latency(200, 200));
        let _inspecting = Locker::builder().sim_client(&distant).connect_lazy().unwrap();

        sleep(MS(delay)).await;
        let (_, locker) = process_with(&cluster, patient()).await;
        let _ticket = locker.acquire("x").await.unwrap().detach(HOUR).await.unwrap();
        sleep(SECS(5)).await;
        assert_eq!(entries(&cluster), 1, "after {delay} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn batched_reads_protect_the_records_that_are_older_than_the_mirror() {
    // Reads are only batched once the client's window has opened.
    const JOBS: usize = 700;
    let cluster = new_cluster(1);
    cluster.send_together(128);
    let count_runs = async || {
        let locker = connect_with(&cluster, patient()).await;
        let job = async |n| locker.once(&format!("j{n}"), HOUR, async |_| Ok::<_, ()>(())).await;
        let results = join_all((0..JOBS).map(job)).await;
        locker.shutdown().await;
        results.into_iter().map(Result::unwrap).filter(|run| *run != Once::AlreadyRan).count()
    };
    assert_eq!(count_runs().await, JOBS);

    cluster.set_eviction_policy(0, "volatile-lru");
    assert_eq!(count_runs().await, 0);
    cluster.evict(0, |key| key.contains(":done:"));
    assert_eq!(count_runs().await, 0);
}

#[tokio::test(start_paused = true)]
async fn record_that_is_older_than_the_mirror_is_protected_once_it_is_read() {
    let cluster = cache();
    cluster.set_key(0, "quorumlock:done:job", Some("earlier"), Some(HOUR));
    let locker = connect(&cluster).await;
    for _ in 0..2 {
        let outcome = locker.once("job", HOUR, async |_| Ok::<(), ()>(())).await;
        assert_eq!(outcome, Ok(Once::AlreadyRan));
        evict_all(&cluster);
    }
}
