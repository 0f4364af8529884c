//! Simultaneous callers that do not wait: exactly one gets a free lock, and a held one is contended.

use futures::future::join_all;
use quorumlock::{
    Locker,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{Instant, sleep};

use crate::{fixture::new_cluster, support::timing::MS};

const MAX_LATENCY_MS: u64 = 8;

/// Connects `callers` clients with random latencies, and then stops `down` nodes.
async fn replicas(nodes: usize, down: usize, callers: usize) -> (SimCluster, Vec<Locker>) {
    let cluster = new_cluster(nodes);
    let lockers = join_all((0..callers).map(async |_| {
        let process = cluster.client();
        let locker = Locker::builder().sim_client(&process).connect().await.unwrap();
        (0..nodes).for_each(|node| process.set_link(node, LinkFaults::latency(1, MAX_LATENCY_MS)));
        locker
    }))
    .await;
    (0..down).for_each(|node| cluster.crash(node));
    sleep(MS(1_000)).await;
    (cluster, lockers)
}

#[tokio::test(start_paused = true)]
async fn exactly_one_simultaneous_caller_gets_a_free_lock() {
    for (nodes, down, callers) in [(3, 0, 2), (3, 0, 5), (3, 1, 5), (5, 0, 8), (5, 2, 8)] {
        let (_cluster, lockers) = replicas(nodes, down, callers).await;
        for tick in 0..40 {
            let results = join_all(lockers.iter().map(|locker| locker.try_acquire("x"))).await;
            assert_eq!(results.iter().flatten().count(), 1, "{nodes} {down} {callers} {tick}");
            assert!(results.iter().all(|result| {
                result.as_ref().err().is_none_or(quorumlock::AcquireError::is_contended)
            }));
            drop(results);
            sleep(MS(100)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn loser_of_a_tie_does_not_acquire_after_the_winner_releases() {
    for (nodes, down, frozen) in [(3, 0, 0), (3, 1, 0), (3, 0, 1), (5, 1, 0), (5, 2, 0), (5, 1, 1)]
    {
        let (cluster, lockers) = replicas(nodes, down, 5).await;
        (down..down + frozen).for_each(|node| cluster.freeze(node));
        for tick in 0..60 {
            let name = format!("tick{tick}");
            let work = async |locker: &Locker| {
                let _guard = locker.try_acquire(&name).await.ok()?;
                sleep(MS(80)).await;
                Some(())
            };
            let winners = join_all(lockers.iter().map(work)).await.iter().flatten().count();
            // Until reconnecting to a frozen node has failed, the callers may wait for its vote.
            let min = usize::from(frozen == 0 || tick >= 30);
            assert!((min..=1).contains(&winners), "{nodes} {down} {frozen} {tick}: {winners}");
            sleep(MS(300)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn simultaneous_callers_get_the_only_permit_and_run_a_job_once() {
    let (_cluster, lockers) = replicas(3, 0, 5).await;
    for tick in 0..40 {
        let name = format!("tick{tick}");
        let permits = join_all(lockers.iter().map(|locker| locker.try_permit(&name, 1))).await;
        assert_eq!(permits.iter().flatten().count(), 1, "{tick}");
        let job = async |locker: &Locker| {
            locker.once(&name, MS(9_000), async |_| Ok::<_, ()>(())).await.unwrap()
        };
        let runs = join_all(lockers.iter().map(job)).await;
        assert_eq!(
            runs.iter().filter(|run| **run == quorumlock::Once::Ran(())).count(),
            1,
            "{tick}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn held_lock_is_reported_as_contended_after_one_round_trip() {
    for (nodes, down) in [(3, 0), (3, 1), (5, 2)] {
        let (_cluster, lockers) = replicas(nodes, down, 2).await;
        let _guard = lockers[0].acquire("x").await.unwrap();
        for _ in 0..20 {
            sleep(MS(100)).await;
            let started = Instant::now();
            let error = lockers[1].try_acquire("x").await.unwrap_err();
            assert!(error.is_contended(), "{nodes} {down}: {error}");
            assert!(started.elapsed() <= MS(2 * MAX_LATENCY_MS + 1));
        }
    }
}
