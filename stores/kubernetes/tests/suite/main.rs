//! Tests on a real API server, and on a scripted one for rare responses. Start them with `tests/run`.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    reason = "test helpers fail by panicking"
)]

mod cluster;
mod admission;
mod client_go;
mod connections;
mod leases;
mod rbac;
mod responses;
mod restart;

use std::time::Duration;

use quorumlock::{Locker, store::Entry};
use quorumlock_kubernetes::KubernetesStore;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
/// Bounds every wait for a condition.
const LIMIT: Duration = Duration::from_secs(90);

async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < LIMIT, "timed out waiting for {what}");
        sleep(SECOND / 20).await;
    }
}

async fn connect(store: KubernetesStore, ttl: Duration) -> Locker {
    let builder =
        Locker::builder().store(store).ttl(ttl).wait_timeout(LIMIT).connect_timeout(LIMIT);
    builder.connect().await.unwrap()
}

fn lock(holder: &str, ttl: Duration) -> Entry {
    Entry::new(Some(holder.to_owned()), ttl, "")
}
