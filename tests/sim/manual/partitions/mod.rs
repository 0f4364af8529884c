//! The manual's consumer, beside a replica that crashes, or whose batches fail or hang.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    future::pending,
    io,
    time::Duration,
};

use quorumlock::{FencingToken, LeadError, Locker, Partitions, sim::SimCluster};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{connect_with, new_fleet, process},
    support::{
        manual::assert_documented,
        timing::{MINUTE, MS, SECOND},
    },
};

thread_local! {
    /// Its `holder` tells which replica runs a batch.
    static OBSERVER: RefCell<Option<Locker>> = RefCell::default();
    /// Makes the next batch of partition 0 hang.
    static HANGS_ONCE: Cell<bool> = Cell::default();
    /// The partitions that the healthy replica has consumed.
    static CONSUMED: RefCell<BTreeSet<usize>> = RefCell::default();
}

async fn consume_batch(partition: usize, _token: FencingToken) -> io::Result<()> {
    let observer = OBSERVER.with_borrow(Clone::clone).unwrap();
    let holder = observer.holder(&format!("orders#partition-{partition}")).await.unwrap();
    if partition == 0 && HANGS_ONCE.take() {
        pending::<()>().await;
    }
    match holder.as_ref().map(quorumlock::Holder::identity) {
        Some("broken") => return Err(io::Error::other("the database is unreachable")),
        Some("healthy") => drop(CONSUMED.with_borrow_mut(|consumed| consumed.insert(partition))),
        _ => {}
    }
    sleep(5 * SECOND).await;
    Ok(())
}

include!("page.rs");

/// The manual's consumer, except that it has no timeout, and retries errors itself.
async fn consume_and_retry(locker: &Locker) -> Result<(), LeadError> {
    locker
        .lead_partitions_until(
            "orders",
            Partitions::new(12),
            pending::<()>(),
            async |term, partition| {
                while !term.is_stop_requested() {
                    consume_batch(partition, term.token()).await.ok();
                    sleep(MS(2_500)).await;
                }
                Ok::<_, io::Error>(())
            },
        )
        .await
}

/// Returns how many partitions a healthy replica consumes within a minute, beside `other`.
async fn consumed_beside(cluster: &SimCluster, other: impl Future) -> usize {
    let healthy = connect_with(cluster, new_fleet().identity("healthy")).await;
    OBSERVER.set(Some(healthy.clone()));
    CONSUMED.take();
    let joins_later = async {
        sleep(5 * SECOND).await;
        consume(&healthy, sleep(MINUTE)).await.unwrap();
    };
    tokio::select! {
        _ = other => panic!("the other replica has stopped"),
        () = joins_later => {}
    }
    OBSERVER.take();
    CONSUMED.take().len()
}

#[test]
fn manual_contains_the_tested_consumer() {
    assert_documented(include_str!("../../../../docs/partitions.md"), include_str!("page.rs"));
}

#[tokio::test(start_paused = true)]
async fn partitions_leave_a_broken_replica_only_if_it_returns_its_errors() {
    let cluster = SimCluster::new(1);
    let broken = connect_with(&cluster, new_fleet().identity("broken")).await;
    assert_eq!(consumed_beside(&cluster, consume(&broken, pending::<()>())).await, 12);

    let cluster = SimCluster::new(1);
    let broken = connect_with(&cluster, new_fleet().identity("broken")).await;
    assert_eq!(consumed_beside(&cluster, consume_and_retry(&broken)).await, 6);
}

#[tokio::test(start_paused = true)]
async fn partitions_leave_a_crashed_replica() {
    let cluster = SimCluster::new(1);
    let (process, locker) = process(&cluster).await;
    let crashes = async {
        let crash = async {
            sleep(20 * SECOND).await;
            process.kill();
        };
        tokio::join!(process.run(consume(&locker, pending::<()>())), crash, pending::<()>())
    };
    assert_eq!(consumed_beside(&cluster, crashes).await, 12);
}

#[tokio::test(start_paused = true)]
async fn hung_batch_stops_its_partition_unless_it_has_a_timeout() {
    for has_timeout in [true, false] {
        let locker = connect_with(&SimCluster::new(1), new_fleet().identity("healthy")).await;
        OBSERVER.set(Some(locker.clone()));
        HANGS_ONCE.set(true);
        if has_timeout {
            consume(&locker, sleep(MINUTE)).await.unwrap();
        } else {
            timeout(MINUTE, consume_and_retry(&locker)).await.unwrap_err();
        }
        OBSERVER.take();
        assert_eq!(CONSUMED.take().contains(&0), has_timeout);
    }
}
