//! A client takes only as many locks as it can renew.

use futures::future::join_all;

use super::*;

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
    let cluster = SimCluster::new(1);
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
    let cluster = SimCluster::new(1);
    let client = cluster.client();
    let (locker, _guards) = take_all(&client).await;
    partition(&client, 0);
    sleep(TTL * 2).await;
    heal(&client, 0);
    sleep(TTL * 2).await;
    let _guard = locker.try_acquire("x").await.unwrap();
}
