//! Fleet bootstrap, on first use and after all nodes have lost their data.

use std::time::Duration;

use quorumlock::{
    Locker, LockerBuilder,
    sim::{LinkFaults, Persistence},
};
use tokio::time::timeout;

use crate::{
    fixture::new_cluster,
    support::timing::{MS, SECOND},
};

const NODES: usize = 3;
/// The quarantine for the default TTL, including drift.
const LONGEST: Duration = Duration::from_millis(10_102);
/// Slack for inspections and round trips.
const SHORT_DELAY: Duration = Duration::from_millis(300);

/// Restarts all nodes empty while a lock is held, optionally partitioning the holder. Returns how
/// long a new client waits for the lock, and the holder's remaining validity.
async fn all_is_lost(builder: fn() -> LockerBuilder, is_cut_off: bool) -> (Duration, Duration) {
    let cluster = new_cluster(NODES);
    let (holder, other) = (cluster.client(), cluster.client());
    let locker = builder().sim_client(&holder).without_renewal().connect().await.unwrap();
    let guard = locker.acquire_fenced("r").await.unwrap();
    for node in 0..NODES {
        if is_cut_off {
            holder.set_link(node, LinkFaults::partitioned());
        }
        cluster.crash(node);
        cluster.restart(node);
    }
    let lost = cluster.now();
    let locker = builder().sim_client(&other).connect().await.unwrap();
    let next = locker.acquire_fenced("r").await.unwrap();
    assert!(next.token() > guard.token(), "{} after {}", next.token(), guard.token());
    (cluster.now() - lost, guard.remaining())
}

#[tokio::test(start_paused = true)]
async fn total_data_loss_causes_bootstrap_unless_existing_fleet_is_set() {
    let (waited, left) = all_is_lost(Locker::builder, true).await;
    assert!(waited >= SECOND && waited < SECOND + SHORT_DELAY, "{waited:?}");
    assert!(!left.is_zero(), "expected two holders, as documented in docs/guarantees.md");

    let (waited, left) = all_is_lost(|| Locker::builder().new_fleet(), true).await;
    assert!(waited < SHORT_DELAY && !left.is_zero(), "{waited:?} {left:?}");

    let (waited, left) = all_is_lost(|| Locker::builder().existing_fleet(), true).await;
    assert!(waited >= LONGEST && waited < LONGEST + SHORT_DELAY, "{waited:?}");
    assert!(left.is_zero(), "{left:?}");
}

#[tokio::test(start_paused = true)]
async fn one_existing_client_enforces_the_full_quarantine() {
    let (waited, left) = all_is_lost(Locker::builder, false).await;
    assert!(waited >= LONGEST && waited < LONGEST + SHORT_DELAY, "{waited:?}");
    assert!(left.is_zero(), "{left:?}");
}

#[tokio::test(start_paused = true)]
async fn concurrent_clients_bootstrap_one_fleet() {
    for apart in [0, 1, 100, 700, 1_100] {
        let cluster = new_cluster(NODES);
        let start = async |after: u64| {
            tokio::time::sleep(MS(after)).await;
            let locker = Locker::builder().sim(&cluster).connect().await.unwrap();
            locker.acquire("r").await.unwrap().release().await.unwrap();
            cluster.now()
        };
        let (first, second) = tokio::join!(start(0), start(apart));
        let longest = (SECOND + SHORT_DELAY).max(MS(apart) + SHORT_DELAY);
        assert!(first.max(second) < longest, "{apart}: {first:?} {second:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn short_lived_clients_eventually_acquire_after_a_restart() {
    let cluster = new_cluster(1);
    cluster.set_persistence(0, Persistence::Always);
    let job = async || {
        let locker = Locker::builder().sim(&cluster).connect().await.unwrap();
        let outcome = timeout(SECOND * 2, locker.acquire("nightly")).await;
        let is_locked = outcome.is_ok_and(|guard| guard.is_ok());
        locker.shutdown().await;
        is_locked
    };
    assert!(job().await);
    cluster.crash(0);
    cluster.restart(0);
    let mut locked = Vec::new();
    for _ in 0..30 {
        locked.push(job().await);
    }
    assert!(locked[6..].iter().all(|is_locked| *is_locked), "{locked:?}");
}
