//! Each ACL permission that queues need is optional on its own.

use std::time::Duration;

use crate::fixture::new_cluster;
use futures::future::join_all;
use quorumlock::{
    Locker,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{sleep, timeout};

const OPTIONAL: [&str; 5] = ["TIME", "ZADD", "ZPOPMIN", "ZREMRANGEBYLEX", "PUBLISH"];

/// Each client is closest to a different node, so simultaneous requests split the votes.
async fn clients(nodes: usize, denied: &str, is_redis_6: bool) -> (SimCluster, Vec<Locker>) {
    let cluster = new_cluster(nodes);
    (0..nodes).for_each(|node| cluster.deny_command(node, denied));
    (0..nodes).filter(|_| is_redis_6).for_each(|node| cluster.deny_command(node, "ACL"));
    let mut lockers = Vec::new();
    for closest in 0..3 {
        let process = cluster.client();
        for node in (0..nodes).filter(|node| *node != closest) {
            process.set_link(node, LinkFaults::latency(3, 3));
        }
        lockers.push(Locker::builder().sim_client(&process).connect().await.unwrap());
    }
    (cluster, lockers)
}

#[tokio::test(start_paused = true)]
async fn waiters_take_turns_promptly_without_any_one_permission() {
    let cases = |denied| [(denied, 1, false), (denied, 3, false), (denied, 3, true)];
    for (denied, nodes, is_redis_6) in OPTIONAL.into_iter().flat_map(cases) {
        let (cluster, lockers) = clients(nodes, denied, is_redis_6).await;
        let started = cluster.now();
        join_all(lockers.iter().map(async |locker| {
            for _ in 0..3 {
                let guard = locker.acquire_fenced("r").await.expect(denied);
                sleep(Duration::from_millis(50)).await;
                guard.release().await.expect(denied);
            }
        }))
        .await;
        let took = cluster.now() - started;
        assert!(took < Duration::from_millis(1_500), "{denied}, {nodes} nodes: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_that_gave_up_receives_no_hand_off() {
    for denied in OPTIONAL {
        let (cluster, lockers) = clients(1, denied, false).await;
        let guard = lockers[0].acquire("r").await.unwrap();
        timeout(Duration::from_millis(100), lockers[1].acquire("r")).await.unwrap_err();
        sleep(Duration::from_millis(100)).await;
        cluster.start_trace();
        guard.release().await.unwrap();
        assert!(!cluster.take_trace().contains("Pushed"), "{denied}");
        assert!(!cluster.keys(0).contains_key("quorumlock:lock:r"), "{denied}");
    }
}
