//! Bursts of releases, and links with little bandwidth.

use futures::{
    StreamExt,
    future::{join_all, try_join_all},
    stream,
};
use quorumlock::{LockGuard, Locker, RunError};
use tokio::time::sleep;

use crate::{
    fixture::{connect_in, connect_with, new_cluster, new_fleet, process, set_round_trip},
    support::{
        own_releases::assert_backlog_refuses_no_call,
        timing::{MINUTE, MS, SECS},
    },
};

/// One kbit/s in bytes per second.
const KBIT: u32 = 125;

/// Takes `count` locks whose names have `length` bytes.
async fn take(locker: &Locker, count: usize, length: usize) -> Vec<LockGuard> {
    let take = async |index: usize| locker.acquire(&format!("{index:0length$}")).await.unwrap();
    stream::iter(0..count).map(take).buffered(128).collect().await
}

fn pending(locker: &Locker) -> usize {
    locker.nodes().iter().map(|node| node.owed_releases).sum()
}

#[tokio::test(start_paused = true)]
async fn backlog_of_releases_refuses_no_call() {
    for nodes in [1, 3] {
        let cluster = new_cluster(nodes);
        let locker = connect_with(&cluster, new_fleet().ttl(MINUTE).max_ttl(MINUTE)).await;
        let other = connect_with(&cluster, new_fleet().ttl(MINUTE).max_ttl(MINUTE)).await;
        Box::pin(assert_backlog_refuses_no_call(&locker, &other)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn search_finds_a_permit_behind_a_backlog_of_releases() {
    let cluster = new_cluster(1);
    let (process, locker) = process(&cluster).await;
    let other = connect_with(&cluster, new_fleet()).await;
    // Taken first, so that the client has to read the slots to find it again.
    let permit = locker.permit("pool", 32).await.unwrap();
    let _others = try_join_all((1..32).map(|_| other.permit("pool", 32))).await.unwrap();
    let backlog = take(&locker, 2_000, 200).await;

    set_round_trip(&cluster, &process, 20);
    drop((backlog, permit));
    let _permit = locker.try_permit("pool", 32).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn dropped_guard_is_not_reported_as_the_holder() {
    let cluster = new_cluster(1);
    let (_, locker) = process(&cluster).await;
    drop(take(&locker, 1_100, 4).await);
    assert_eq!(locker.holder("1099").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn burst_of_releases_on_a_slow_link_costs_no_other_lock() {
    // The nodes, the kbit/s that they share, the number of releases and the length of their names.
    let cases = [
        (1, 1_000, 900, 200),
        (1, 1_000, 3_000, 200),
        (1, 1_000, 900, 1_024),
        (1, 256, 900, 200),
        (3, 1_000, 900, 200),
    ];
    for case @ (nodes, kbits, count, length) in cases {
        let cluster = new_cluster(nodes);
        let (process, locker) = process(&cluster).await;
        let kept = take(&locker, 10, 1).await;
        let dropped = take(&locker, count, length).await;
        let last = dropped[count - 1].resource().to_owned();

        process.limit_upload(kbits * KBIT);
        drop(dropped);
        let run = locker.try_run(&last, async |_| Ok::<(), RunError>(())).await;
        assert_ne!(run, Ok(None), "{case:?}");
        sleep(SECS(40)).await;
        assert!(kept.iter().all(|guard| !guard.is_lost()), "{case:?}");
        assert_eq!(pending(&locker), 0, "{case:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn distant_node_receives_releases_at_full_speed() {
    let cluster = new_cluster(1);
    let (process, locker) = process(&cluster).await;
    set_round_trip(&cluster, &process, 100);

    // Callers wait for one round trip, even behind a backlog.
    let mut dropped = take(&locker, 4_000, 8).await;
    let awaited = dropped.split_off(3_200);
    drop(dropped);
    let started = cluster.now();
    assert!(join_all(awaited.into_iter().map(LockGuard::release)).await.iter().all(Result::is_ok));
    assert!(cluster.now() - started < MS(200));
    sleep(MS(550)).await;
    assert_eq!(pending(&locker), 0);

    // A shutdown has no renewals to protect.
    let _held = take(&locker, 1_000, 8).await;
    let started = cluster.now();
    assert_eq!(locker.shutdown().await.unanswered, []);
    assert!(cluster.now() - started < MS(200));
}

#[tokio::test(start_paused = true)]
async fn releases_keep_pace_with_acquisitions_on_a_very_distant_node() {
    const TASKS: usize = 400;
    let cluster = new_cluster(1);
    let (process, locker) = process(&cluster).await;
    // Replies this slow never enlarge the release window.
    set_round_trip(&cluster, &process, 900);
    let churn = async |task: usize| {
        for round in 0..8 {
            drop(locker.acquire(&format!("{task}-{round}")).await.unwrap());
        }
    };
    join_all((0..TASKS).map(churn)).await;
    assert!(pending(&locker) <= 2 * TASKS, "{}", pending(&locker));
}

#[tokio::test(start_paused = true)]
async fn lock_is_granted_at_256_kbit_per_second() {
    let cluster = new_cluster(1);
    let process = cluster.client();
    process.limit_upload(256 * KBIT);
    let locker = connect_in(&process, new_fleet()).await;
    locker.acquire("r").await.unwrap().release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn awaited_releases_with_long_names_need_one_round_trip() {
    let cluster = new_cluster(3);
    let (process, locker) = process(&cluster).await;
    let guards = take(&locker, 300, 200).await;
    set_round_trip(&cluster, &process, 120);
    assert!(join_all(guards.into_iter().map(LockGuard::release)).await.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn release_window_grows_on_a_very_distant_node() {
    let cluster = new_cluster(1);
    let (process, locker) = process(&cluster).await;
    let guards = take(&locker, 1_000, 36).await;
    set_round_trip(&cluster, &process, 500);
    drop(guards);
    sleep(SECS(3)).await;
    assert_eq!(pending(&locker), 0);
}
