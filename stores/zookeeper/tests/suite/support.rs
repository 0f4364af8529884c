//! Clients, entries and waits that the tests share.

use std::{assert_matches, time::Duration};

use quorumlock::{
    Locker, LockerBuilder,
    store::{Entry, Probe, Store, StoreError},
};
use quorumlock_zookeeper::ZooKeeperStore;
use tokio::time::{sleep, timeout};
use zookeeper_client::Client;

/// Bounds every wait for a condition.
pub(crate) const LIMIT: Duration = Duration::from_mins(1);
pub(crate) const HOUR: Duration = Duration::from_hours(1);

pub(crate) async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    timeout(LIMIT, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

pub(crate) async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    within(what, async {
        while !condition().await {
            sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

pub(crate) fn builder(store: ZooKeeperStore) -> LockerBuilder {
    Locker::builder().store(store).connect_timeout(LIMIT).wait_timeout(LIMIT)
}

pub(crate) async fn locker(address: &str) -> Locker {
    builder(ZooKeeperStore::new(address)).connect().await.unwrap()
}

/// Returns a store once it has accepted a probe.
pub(crate) async fn store(address: &str) -> ZooKeeperStore {
    let store = ZooKeeperStore::new(address);
    eventually("a probe", async || store.probe(&Probe::default()).await.is_ok()).await;
    store
}

pub(crate) fn record(data: &str) -> Entry {
    Entry::new(None, HOUR, data)
}

pub(crate) async fn write(store: &ZooKeeperStore, key: &str, expected: Option<u64>) -> u64 {
    store.put(key, expected, &record("")).await.unwrap().expect("the write conflicted")
}

/// Returns the paths of all entries.
pub(crate) async fn entry_paths(client: &Client) -> Vec<String> {
    client.sync("/").await.unwrap();
    let mut paths = Vec::new();
    for bucket in client.list_children("/quorumlock").await.unwrap() {
        let bucket = format!("/quorumlock/{bucket}");
        let names = client.list_children(&bucket).await.unwrap();
        paths.extend(names.iter().map(|name| format!("{bucket}/{name}")));
    }
    paths
}

#[track_caller]
pub(crate) fn assert_rejected<T: std::fmt::Debug>(result: Result<T, StoreError>, cause: &str) {
    let error = result.unwrap_err();
    assert_matches!(error, StoreError::Rejected(_));
    assert!(error.to_string().contains(cause), "{error}");
}
