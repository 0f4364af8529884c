//! Spreads twelve partitions over the replicas as they join and leave.
//!
//! Run with `cargo run --example partitions`. The locks are in memory, and time is simulated.
#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "the example prints its progress and spawns tasks"
)]
use std::{collections::BTreeMap, convert::Infallible, error::Error, time::Duration};

use quorumlock::{LeadError, Locker, store::MemoryStore};
use tokio::time::sleep;

async fn replica(locker: Locker) -> Result<Infallible, LeadError> {
    locker
        .lead_partitions("orders", 12, async |term, _partition| {
            while !term.is_stop_requested() {
                // A real consumer would process one batch, and send `term.token()` with its writes.
                sleep(Duration::from_secs(1)).await;
            }
        })
        .await
}

async fn print_shares(event: &str, observer: &Locker) -> Result<(), Box<dyn Error>> {
    sleep(Duration::from_secs(15)).await;
    let mut shares = BTreeMap::<_, Vec<_>>::new();
    for partition in 0..12 {
        let holder = observer.holder(&format!("orders#partition-{partition}")).await?;
        let leader = holder.ok_or("a partition has no leader")?.identity().to_owned();
        shares.entry(leader).or_default().push(partition);
    }
    println!("{event}: {shares:?}");
    Ok(())
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> Result<(), Box<dyn Error>> {
    let store = MemoryStore::new();
    let observer = Locker::builder().store(store.clone()).connect().await?;

    let mut tasks = Vec::new();
    for name in ["a", "b", "c"] {
        let locker = Locker::builder().store(store.clone()).identity(name).connect().await?;
        tasks.push(tokio::spawn(replica(locker)));
        print_shares(&format!("{name} joined"), &observer).await?;
    }

    tasks.remove(0).abort();
    print_shares("a left", &observer).await
}
