//! The recipes that use `once`: waiting for a one-time job, and throttling an alert.

use std::{cell::Cell, error::Error, future::pending, io, time::Duration};

use futures::future::join_all;
use quorumlock::{
    LockOptions, Locker, Once,
    sim::{LinkFaults, SimCluster},
    store::MemoryStore,
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{connect, process},
    support::{
        manual::assert_documented,
        timing::{HOUR, MINUTE, SECOND},
    },
};

thread_local! {
    static MIGRATIONS: Cell<u32> = Cell::default();
    static HANGS_ONCE: Cell<bool> = Cell::default();
}

async fn migrate() -> io::Result<()> {
    if HANGS_ONCE.take() {
        pending::<()>().await;
    }
    sleep(5 * SECOND).await;
    MIGRATIONS.set(MIGRATIONS.get() + 1);
    Ok(())
}

include!("rustdoc.rs");

#[tokio::test(start_paused = true)]
async fn waiter_takes_over_from_a_crashed_replica() {
    let page = include_str!("../../../../src/client/locker/recipes.md");
    assert_documented(page, include_str!("rustdoc.rs"));
    let cluster = SimCluster::new(3);
    let (process, first) = process(&cluster).await;
    let second = connect(&cluster).await;

    let crash_and_wait = async {
        sleep(SECOND).await;
        process.kill();
        // A single call would continue without the migration.
        let single_call = second.once("migration-42", MINUTE, async |_| migrate().await).await;
        assert_eq!((single_call.unwrap(), MIGRATIONS.get()), (Once::Running, 0));
        wait_for_migration(&second).await.unwrap();
    };
    tokio::join!(process.run(wait_for_migration(&first)), crash_and_wait);
    assert_eq!(MIGRATIONS.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn waiter_takes_over_from_a_hung_replica_only_with_max_hold() {
    for has_max_hold in [true, false] {
        let store = MemoryStore::new();
        let first = Locker::builder().store(store.clone()).connect().await.unwrap();
        let second = Locker::builder().store(store).connect().await.unwrap();
        HANGS_ONCE.set(true);

        let hangs = async {
            if has_max_hold {
                wait_for_migration(&first).await.unwrap_err();
            } else {
                let _outcome =
                    first.once("migration-42", HOUR, async |_| migrate().await).await.unwrap();
            }
        };
        let waits = async {
            sleep(SECOND).await;
            wait_for_migration(&second).await.unwrap();
        };
        let finished = timeout(HOUR + MINUTE, async { tokio::join!(hangs, waits) }).await;
        assert_eq!((finished.is_ok(), MIGRATIONS.take()), (has_max_hold, has_max_hold.into()));
    }
}

/// Returns how many of four simultaneous callers send an alert, just after one of three nodes hangs.
async fn alerts(seed: u64, alert: impl AsyncFn(&Locker) -> bool) -> usize {
    let cluster = SimCluster::with_seed(3, seed);
    let mut callers = Vec::new();
    for _ in 0..4 {
        let (process, locker) = process(&cluster).await;
        (0..3).for_each(|node| process.set_link(node, LinkFaults::latency(1, 5)));
        callers.push(locker);
    }
    cluster.freeze(0);
    let sent = join_all(callers.iter().map(|locker| alert(locker))).await;
    sent.into_iter().filter(|is_sent| *is_sent).count()
}

#[tokio::test(start_paused = true)]
async fn once_sends_one_alert_where_single_attempts_can_all_tie() {
    let with_once = async |locker: &Locker| {
        let page = async |_: &mut _| Ok::<_, io::Error>(());
        locker.once("alert:disk", 15 * MINUTE, page).await.unwrap() == Once::Ran(())
    };
    let with_one_attempt = async |locker: &Locker| locker.try_acquire("alert:disk").await.is_ok();

    let mut has_tied = false;
    for seed in 0..8 {
        assert_eq!(alerts(seed, with_once).await, 1, "seed {seed}");
        has_tied |= alerts(seed, with_one_attempt).await == 0;
    }
    assert!(has_tied);
}
