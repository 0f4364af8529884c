//! Batches of fenced acquisitions, on plain and evicting servers.

use futures::future::{join_all, try_join_all};
use quorumlock::{FencedGuard, Locker, sim::SimCluster};
use tokio::time::sleep;

use crate::{
    fixture::{connect, new_cluster},
    support::timing::{MS, SECS},
};

const NAMES: usize = 20;

async fn batching(nodes: usize, policy: &str) -> (SimCluster, Locker) {
    let cluster = new_cluster(nodes);
    (0..nodes).for_each(|node| cluster.set_eviction_policy(node, policy));
    let locker = connect(&cluster).await;
    (cluster, locker)
}

async fn acquire_all(locker: &Locker) -> Vec<FencedGuard> {
    let acquire = async |name: usize| locker.acquire_fenced(&name.to_string()).await;
    try_join_all((0..NAMES).map(acquire)).await.unwrap()
}

async fn release_all(guards: Vec<FencedGuard>) {
    try_join_all(guards.into_iter().map(FencedGuard::release)).await.unwrap();
}

fn count(cluster: &SimCluster, prefix: &str) -> usize {
    cluster.keys(0).keys().filter(|key| key.starts_with(prefix)).count()
}

#[tokio::test(start_paused = true)]
async fn tokens_increase_across_batches_single_requests_and_expired_counters() {
    for (nodes, policy) in [(1, "noeviction"), (1, "volatile-lru"), (3, "noeviction")] {
        let (cluster, locker) = batching(nodes, policy).await;
        let mut last = [0; NAMES];
        let mut check = |guard: &FencedGuard| {
            let last = &mut last[guard.resource().parse::<usize>().unwrap()];
            assert!(
                guard.token().get() > std::mem::replace(last, guard.token().get()),
                "{nodes} {policy}"
            );
        };
        for round in 0..6 {
            let guards = acquire_all(&locker).await;
            guards.iter().for_each(&mut check);
            release_all(guards).await;
            for name in [round, round, NAMES - 1] {
                let guard = locker.acquire_fenced(&name.to_string()).await.unwrap();
                check(&guard);
                guard.release().await.unwrap();
            }
            if round == 2 {
                sleep(SECS(6)).await;
                assert_eq!(count(&cluster, "quorumlock:fence:"), 0);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn batch_on_a_single_server_creates_no_counters_and_respects_the_floor() {
    for (nodes, counters) in [(1, 0), (3, NAMES)] {
        let (cluster, locker) = batching(nodes, "noeviction").await;
        let guards = acquire_all(&locker).await;
        assert_eq!(count(&cluster, "quorumlock:fence:"), counters, "{:?}", cluster.keys(0));
        release_all(guards).await;
        sleep(SECS(6)).await;
        (0..nodes).for_each(|node| cluster.delete_key(node, "quorumlock:max"));
        assert!(acquire_all(&locker).await.iter().all(|guard| guard.token().get() > 1 << 40));
    }
}

#[tokio::test(start_paused = true)]
async fn batched_locks_survive_eviction_and_leave_no_entries() {
    let (cluster, locker) = batching(1, "volatile-lru").await;
    let other = connect(&cluster).await;
    let guards = acquire_all(&locker).await;
    for _ in 0..2 {
        cluster.evict(0, |_| true);
        let tries = join_all(
            (0..NAMES).map(async |name| other.try_acquire_fenced(&name.to_string()).await),
        );
        assert!(
            tries
                .await
                .iter()
                .all(|tried| tried.as_ref().is_err_and(quorumlock::AcquireError::is_contended))
        );
    }
    release_all(guards).await;
    sleep(MS(10)).await;
    assert!(!cluster.keys(0)["quorumlock:mirror"].contains("=quorumlock:lock:"));
}
