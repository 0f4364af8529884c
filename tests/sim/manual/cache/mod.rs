//! The manual's cache, which one caller fills, and which works without the lock during an outage.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use quorumlock::{LockOptions, Locker, RunError, sim::SimCluster};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    fixture::{connect, connect_with},
    support::timing::{MS, SECOND},
};

thread_local! {
    static CACHE: RefCell<Option<String>> = RefCell::default();
    static BUILDS: Cell<u32> = Cell::default();
}

/// Takes so long that the callers cannot all hold the lock within their timeout.
async fn read_cache() -> Option<String> {
    sleep(MS(50)).await;
    CACHE.with_borrow(Clone::clone)
}

async fn build_and_cache() -> String {
    BUILDS.set(BUILDS.get() + 1);
    sleep(SECOND).await;
    CACHE.set(Some("report".to_owned()));
    "report".to_owned()
}

include!("page.rs");

/// Makes more calls on each replica than it queues on the servers, and expects the report from all.
async fn assert_all_succeed(replicas: &[Locker]) {
    let mut calls = JoinSet::new();
    for locker in replicas.iter().cycle().take(120 * replicas.len()) {
        let locker = locker.clone();
        calls.spawn(async move { report(&locker).await });
    }
    for result in calls.join_all().await {
        assert_eq!(result.unwrap(), "report");
    }
}

#[test]
fn manual_contains_the_tested_cache() {
    assert!(include_str!("../../../../docs/cache.md").contains(include_str!("page.rs")));
}

#[tokio::test(start_paused = true)]
async fn one_caller_fills_the_cache_for_all() {
    let cluster = SimCluster::new(1);
    assert_all_succeed(&[connect(&cluster).await, connect(&cluster).await]).await;
    assert_eq!(BUILDS.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn callers_go_on_without_the_lock_during_an_outage() {
    for fail in [SimCluster::crash, SimCluster::freeze] {
        let cluster = SimCluster::new(1);
        let locker = connect(&cluster).await;
        CACHE.set(None);
        fail(&cluster, 0);
        assert_all_succeed(&[locker]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn held_lock_is_no_reason_to_go_on_without_it() {
    let cluster = SimCluster::new(1);
    let _held = connect(&cluster).await.acquire("report").await.unwrap();
    assert!(report(&connect(&cluster).await).await.unwrap_err().is_contended());
    assert_eq!(BUILDS.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn quarantine_fails_callers_unless_they_go_on_without_the_lock() {
    let cluster = SimCluster::new(1);
    let locker = connect_with(&cluster, Locker::builder().existing_fleet()).await;
    locker.wait_until_ready().await.unwrap();
    cluster.crash(0);
    cluster.restart(0);
    sleep(SECOND).await;

    let impatient = locker.with_options(LockOptions::new().wait_timeout(5 * SECOND));
    let without_fallback = impatient.run("report", async |_| Ok::<_, RunError>(fill_cache().await));
    let replicas = [locker];
    let (result, ()) = tokio::join!(without_fallback, assert_all_succeed(&replicas));
    result.unwrap_err();
    assert!(BUILDS.get() > 1);
}
