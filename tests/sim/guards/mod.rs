//! The tokens of guards, and the methods that own a guard.

mod cancellation;
#[cfg(feature = "metrics")]
mod losses;
mod calls;
mod background_release;
mod unique_job;

use std::error::Error;

use quorumlock::{Locker, sim::SimCluster, store::MemoryStore};

type AnyError = Box<dyn Error + Send + Sync>;

async fn client(cluster: &SimCluster) -> Locker {
    Locker::builder().sim(cluster).new_fleet().connect().await.unwrap()
}

/// A client of Redlock and one of a store, because their leases are separate implementations.
async fn backends() -> [Locker; 2] {
    let cluster = SimCluster::new(3);
    let store = Locker::builder().sim(&cluster).store(MemoryStore::new());
    [client(&cluster).await, store.connect().await.unwrap()]
}
