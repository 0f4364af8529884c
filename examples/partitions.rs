//! Replaces three replicas one at a time, without interrupting the work on their twelve partitions.
//!
//! Run with `cargo run --example partitions`. The locks are in memory, and time is simulated.
#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "the example prints its progress and spawns tasks"
)]
use std::{
    collections::{BTreeMap, VecDeque},
    error::Error,
    io,
    sync::Arc,
    time::Duration,
};

use quorumlock::{LeadError, Locker, PartitionGuard, Partitions, store::MemoryStore};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const PARTITIONS: usize = 12;

/// One replica. A real process would cancel `stop` at SIGTERM.
async fn replica(locker: Locker, stop: CancellationToken) -> Result<(), LeadError> {
    let partitions = Partitions::new(PARTITIONS);
    let result =
        locker.lead_partitions_until("orders", partitions, stop.cancelled(), consume).await;
    locker.shutdown().await;
    result
}

/// Runs until the partition moves or the replica drains, and always finishes its current batch.
async fn consume(term: Arc<PartitionGuard>, _partition: usize) -> io::Result<()> {
    while !term.is_stop_requested() {
        // A real consumer would present `term.token()` to read its checkpoint, and again to store it.
        sleep(Duration::from_secs(3)).await;
    }
    Ok(())
}

async fn print_shares(event: &str, observer: &Locker) -> Result<(), Box<dyn Error>> {
    sleep(Duration::from_secs(15)).await;
    let mut shares = BTreeMap::<_, Vec<_>>::new();
    for partition in 0..PARTITIONS {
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

    let mut replicas = VecDeque::new();
    for name in ["old-a", "old-b", "old-c", "new-a", "new-b", "new-c"] {
        let locker = Locker::builder().store(store.clone()).identity(name).connect().await?;
        let stop = CancellationToken::new();
        replicas.push_back((name, stop.clone(), tokio::spawn(replica(locker, stop))));
        print_shares(&format!("{name} joined"), &observer).await?;

        if replicas.len() > 3 {
            let (name, stop, task) = replicas.pop_front().ok_or("no replica is running")?;
            stop.cancel();
            task.await??;
            print_shares(&format!("{name} drained"), &observer).await?;
        }
    }
    Ok(())
}
