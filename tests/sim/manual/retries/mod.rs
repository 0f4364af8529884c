//! The manual's programs report no finished work as failed, which would make a caller repeat it.

use std::{cell::RefCell, time::Duration};

use quorumlock::{AcquireError, Locker, Once, OnceError, sim::SimCluster};

use crate::{fixture::one_client, support::manual::assert_documented};

thread_local! {
    static CLUSTER: RefCell<Option<SimCluster>> = RefCell::default();
}

/// Work after which the server stops replying.
async fn work() {
    tokio::task::yield_now().await;
    CLUSTER.take().expect("the work runs once").freeze(0);
}

async fn transfer() -> anyhow::Result<()> {
    work().await;
    Ok(())
}

async fn send_report(_tenant: u64) -> std::io::Result<()> {
    work().await;
    Ok(())
}

include!("guide.rs");
include!("jobs.rs");

#[tokio::test(start_paused = true)]
async fn transfer_succeeds_although_its_release_is_unconfirmed() {
    assert_documented(include_str!("../../../../docs/guide.md"), include_str!("guide.rs"));
    let (cluster, locker) = one_client(1).await;
    CLUSTER.set(Some(cluster.clone()));
    assert!(try_transfer(&locker, 7).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn report_succeeds_although_its_record_is_unconfirmed() {
    assert_documented(include_str!("../../../../docs/jobs.md"), include_str!("jobs.rs"));
    let (cluster, locker) = one_client(1).await;
    CLUSTER.set(Some(cluster.clone()));
    report_once(&locker, 7).await.unwrap();
    assert!(CLUSTER.take().is_none(), "the report was sent");
}
