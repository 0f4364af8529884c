//! A client takes only as many locks as it can renew.

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};

use super::*;
use crate::fixture::new_cluster;

/// Takes locks for three TTLs. `max_in_flight` and the latency allow 200 renewals per second.
async fn take_all(client: &SimClient) -> (Locker, Vec<LockGuard>) {
    client.set_link(0, LinkFaults::latency(10, 10));
    let builder = builder(client).max_in_flight(8).node_timeout(MS(200));
    let locker = builder.connect().await.unwrap();

    let end = Instant::now() + TTL * 3;
    let take = async |task: u32| {
        let mut guards = Vec::new();
        while Instant::now() < end {
            match locker.try_acquire(&format!("r{task}-{}", guards.len())).await {
                Ok(guard) => guards.push(guard),
                Err(_) => sleep(MS(100)).await,
            }
        }
        guards
    };
    let guards = join_all((0..2).map(take)).await;
    (locker, guards.into_iter().flatten().collect())
}

#[tokio::test(start_paused = true)]
async fn full_client_loses_no_lock_on_a_node_at_half_speed() {
    let cluster = new_cluster(1);
    let client = cluster.client();
    let (locker, guards) = take_all(&client).await;
    assert!(guards.len() > 80, "{}", guards.len());

    client.set_link(0, LinkFaults::latency(20, 20));
    sleep(TTL * 3).await;
    assert!(guards.iter().all(|guard| !guard.is_lost()));

    for error in [
        locker.try_acquire("x").await.unwrap_err(),
        locker.try_permit("pool", 2).await.unwrap_err(),
    ] {
        assert!(error.is_no_quorum(), "{error}");
        assert!(error.to_string().contains("renewing this client's"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn guards_of_lost_locks_take_no_headroom() {
    let cluster = new_cluster(1);
    let client = cluster.client();
    let (locker, _guards) = take_all(&client).await;
    partition(&client, 0);
    sleep(TTL * 2).await;
    heal(&client, 0);
    sleep(TTL * 2).await;
    let _guard = locker.try_acquire("x").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn throttled_waiters_stop_at_the_limit_and_continue_after_releases() {
    let cluster = new_cluster(3);
    let client = cluster.client();
    (0..3).for_each(|node| client.set_link(node, LinkFaults::latency(40, 40)));
    let builder = builder(&client).max_in_flight(8).node_timeout(MS(400)).wait_timeout(TTL * 100);
    let locker = builder.connect().await.unwrap();

    let take = async |index: u32| locker.acquire(&index.to_string()).await.unwrap();
    let mut waiters: FuturesUnordered<_> = (0..200).map(take).collect();
    let guards: Vec<_> = waiters.by_ref().take_until(sleep(TTL * 3)).collect().await;
    (0..3).for_each(|node| client.set_link(node, LinkFaults::latency(80, 80)));
    timeout(TTL * 3, waiters.next()).await.unwrap_err();
    assert!(guards.len() > 30 && guards.iter().all(|guard| !guard.is_lost()));

    drop(guards);
    assert!(timeout(TTL, waiters.next()).await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn burst_of_releases_yields_to_backlogged_renewals() {
    let cluster = new_cluster(1);
    let client = cluster.client();
    let (locker, mut guards) = take_all(&client).await;
    client.set_link(0, LinkFaults::latency(20, 20));
    sleep(TTL * 2 + MS(1)).await;

    // The first round trip carries two releases instead of eight.
    guards.truncate(guards.len() - 20);
    sleep(MS(45)).await;
    assert_eq!(locker.nodes()[0].owed_releases, 18);
    sleep(TTL).await;
    assert_eq!(locker.nodes()[0].owed_releases, 0);
}

#[tokio::test(start_paused = true)]
async fn waiters_for_headroom_report_the_load_and_block_no_exempt_call() {
    let cluster = new_cluster(1);
    let (locker, _guards) = take_all(&cluster.client()).await;
    let wait = async |index: u64| {
        let locker = locker.with_options(LockOptions::new().wait_timeout(MS(500 - index)));
        let error = locker.acquire("x").await.unwrap_err();
        assert!(error.to_string().contains("renewing this client's"), "{error}");
    };
    let exempt = async {
        sleep(MS(10)).await;
        let options = LockOptions::new().without_renewal().wait_timeout(MS(100));
        drop(locker.with_options(options).acquire("x").await.unwrap());
    };
    tokio::join!(join_all((0..150).map(wait)), exempt);
}
