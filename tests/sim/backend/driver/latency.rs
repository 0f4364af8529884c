//! High-latency masters, such as those in other regions.

use quorumlock::{
    LockOptions, Locker,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{Instant, sleep};

use crate::{
    fixture::{connect_in, new_cluster, new_fleet},
    support::timing::MS,
};

/// Connects a client with the given one-way latency to every node.
async fn distant_client(cluster: &SimCluster, one_way: u64) -> Locker {
    let client = cluster.client();
    (0..cluster.len())
        .for_each(|node| client.set_link(node, LinkFaults::latency(one_way, one_way)));
    connect_in(&client, new_fleet()).await
}

// The probe sent after the timeout is still unanswered when the next acquire starts.
#[tokio::test(start_paused = true)]
async fn short_timeout_does_not_disable_a_distant_node() {
    let cluster = new_cluster(5);
    let locker = distant_client(&cluster, 75).await;
    for round in 0..50 {
        let (a, b) = (format!("a{round}"), format!("b{round}"));
        // The node timeout is a tenth of the TTL.
        let short = locker.with_options(LockOptions::new().ttl(MS(200)).wait_timeout(MS(20)));
        let (short, long) = tokio::join!(short.acquire(&a), locker.try_acquire(&b));
        assert!(short.is_err(), "a node replied faster than its latency allows");
        long.unwrap().release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn distant_waiter_receives_every_hand_off() {
    let cluster = new_cluster(5);
    let (near, far) = (distant_client(&cluster, 1).await, distant_client(&cluster, 50).await);
    let names: Vec<String> = (0..300).map(|number| format!("r{number}")).collect();
    let mut held = Vec::new();
    for name in &names {
        held.push(near.acquire(name).await.unwrap());
    }
    let started = Instant::now();
    let waiting: Vec<_> = names
        .into_iter()
        .map(|name| {
            let far = far.clone();
            tokio::spawn(async move { (far.acquire(&name).await.unwrap(), started.elapsed()) })
        })
        .collect();
    sleep(MS(200)).await;
    for guard in held {
        guard.release().await.unwrap();
    }
    for task in waiting {
        let (_guard, took) = task.await.unwrap();
        // The releases, plus the latency of the last notification.
        assert!(took < MS(200 + 600 + 50 + 20), "{took:?}");
    }
}
