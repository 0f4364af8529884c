//! A revoked leader lets a standby go first.

use std::{assert_matches, future::pending, time::Duration};

use quorumlock::{AcquireError, LeadError, LockOptions, Locker, store::MemoryStore};
use tokio::time::{Instant, sleep};

use crate::{
    fixture::{DEFAULT_TTL, connect_with, new_cluster, new_fleet, seeded_cluster},
    support::timing::{MS, SECS},
};

async fn leader(locker: &Locker) -> String {
    locker.holder("r").await.unwrap().map_or_default(|holder| holder.identity().to_owned())
}

async fn revoke(locker: &Locker) {
    let holder = locker.holder("r").await.unwrap().unwrap();
    locker.revoke("r", &holder).await.unwrap();
}

async fn lead(locker: Locker) -> Result<(), LeadError> {
    locker.lead_with("r", async |_| pending().await).await
}

#[tokio::test(start_paused = true)]
async fn standby_succeeds_a_revoked_leader() {
    for (seed, nodes) in (0..12).zip([0, 1, 3].into_iter().cycle()) {
        let cluster = seeded_cluster(nodes.max(1), seed);
        let store = MemoryStore::new();
        let connect = async |identity| match nodes {
            0 => new_fleet().identity(identity).store(store.clone()).connect().await.unwrap(),
            _ => connect_with(&cluster, new_fleet().identity(identity)).await,
        };
        let operator = connect("operator").await;
        let closure = tokio::spawn(lead(connect("closure").await));
        sleep(MS(100 + seed * 290)).await;
        let _election = connect("handle").await.campaign("r").unwrap();

        for successor in ["handle", "closure", "handle"] {
            revoke(&operator).await;
            sleep(2 * DEFAULT_TTL).await;
            assert_eq!(leader(&operator).await, successor, "seed {seed}");
        }
        closure.abort();
    }
}

/// Revokes a lone leader, and waits until it has noticed.
async fn revoked_leader(options: LockOptions) -> (Locker, impl Future<Output = LeadError>) {
    let locker = connect_with(&new_cluster(3), new_fleet().max_ttl(SECS(12))).await;
    let task = tokio::spawn(lead(locker.with_options(options)));
    sleep(MS(100)).await;
    revoke(&locker).await;
    sleep(SECS(4)).await;
    (locker, async { task.await.unwrap().unwrap_err() })
}

#[tokio::test(start_paused = true)]
async fn lone_leader_leads_again_soon() {
    let (locker, _task) = revoked_leader(LockOptions::new()).await;
    sleep(DEFAULT_TTL - SECS(1)).await;
    assert!(locker.holder("r").await.unwrap().is_some_and(|holder| !holder.is_revoked()));
}

#[tokio::test(start_paused = true)]
async fn lone_leader_leads_within_seconds_once_its_lock_is_freed() {
    let (locker, _task) = revoked_leader(LockOptions::new().ttl(SECS(12))).await;
    let revoked = locker.holder("r").await.unwrap().unwrap();
    assert!(revoked.is_revoked() && revoked.remaining() > SECS(5));
    locker.force_release("r", &revoked).await.unwrap();
    sleep(MS(3_100)).await;
    assert!(locker.holder("r").await.unwrap().is_some_and(|holder| !holder.is_revoked()));
}

#[tokio::test(start_paused = true)]
async fn shutdown_and_wait_timeout_end_the_wait() {
    let (locker, task) = revoked_leader(LockOptions::new()).await;
    let started = Instant::now();
    locker.shutdown().await;
    assert_eq!(task.await, LeadError::Acquire(AcquireError::ShutDown));
    assert!(started.elapsed() < MS(100));

    let (_locker, task) = revoked_leader(LockOptions::new().wait_timeout(SECS(2))).await;
    let started = Instant::now();
    assert_matches!(task.await, LeadError::Acquire(error) if error.is_contended());
    assert!(started.elapsed() < Duration::from_millis(1_600), "{:?}", started.elapsed());
}
