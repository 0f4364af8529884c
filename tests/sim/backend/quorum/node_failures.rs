//! What frozen, dead and failing nodes cost an acquisition.
//!
//! Messages take 1 ms one way, unless a test says otherwise.

use std::time::Duration;

use quorumlock::{ExtendError, Locker, NodeFailure, sim::LinkFaults};

use crate::fixture::{
    NODE_TIMEOUT, ONE_WAY, ROUND_TRIP, connect_in, connect_with, failed, holders, impatient,
    is_silent, new_cluster, no_quorum, timed, timed_out, until, until_clean,
};

/// Measures ten acquire-release cycles.
async fn ten_pairs(locker: &Locker) -> Vec<Duration> {
    let mut took = Vec::new();
    for _ in 0..10 {
        let pair = async { locker.try_acquire("r").await.unwrap().release().await.unwrap() };
        took.push(timed(pair).await.1);
    }
    took
}

#[tokio::test(start_paused = true)]
async fn frozen_minority_adds_no_latency() {
    let cluster = new_cluster(5);
    let locker = connect_with(&cluster, impatient()).await;
    let healthy = ten_pairs(&locker).await;
    cluster.freeze(3);
    assert_eq!(ten_pairs(&locker).await, healthy, "before the freeze is detected");
    until("n3 to be marked unresponsive", || is_silent(&locker, 3..4)).await;
    assert_eq!(ten_pairs(&locker).await, healthy, "after the freeze is detected");
    assert_eq!(healthy, [ROUND_TRIP * 2; 10]);
}

#[tokio::test(start_paused = true)]
async fn three_frozen_nodes_of_five_cost_one_node_timeout_once() {
    let cluster = new_cluster(5);
    let locker = connect_with(&cluster, impatient()).await;
    (0..3).for_each(|node| cluster.freeze(node));

    let (error, took) = timed(locker.try_acquire("r")).await;
    assert_eq!(timed_out(no_quorum(&error.unwrap_err())), [0, 1, 2]);
    assert_eq!(took, NODE_TIMEOUT);
    let (error, took) = timed(locker.try_acquire("another")).await;
    let error = error.unwrap_err();
    assert_eq!(failed(no_quorum(&error), &NodeFailure::Unresponsive), [0, 1, 2]);
    assert_eq!(took, Duration::ZERO);

    assert_eq!(until_clean(&cluster).await, ONE_WAY, "n3 and n4 are released immediately");
    (0..3).for_each(|node| cluster.thaw(node));
    assert_eq!(holders(&cluster), [0, 1, 2], "the nodes execute buffered requests");
    assert_eq!(until_clean(&cluster).await, ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn node_error_costs_only_one_vote() {
    let cluster = new_cluster(3);
    let locker = connect_with(&cluster, impatient()).await;
    cluster.crash(2);
    let (guard, took) = timed(locker.try_acquire("r")).await;
    assert_eq!(took, ROUND_TRIP);
    guard.unwrap().release().await.unwrap();

    cluster.crash(1);
    let (error, took) = timed(locker.try_acquire("r")).await;
    assert_eq!(no_quorum(&error.unwrap_err()).failed(), 2);
    // The client tries to reconnect to n1.
    assert!(took <= ROUND_TRIP * 2, "{took:?}");
    assert!(until_clean(&cluster).await <= ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_node_of_two_costs_one_timeout() {
    let cluster = new_cluster(2);
    let locker = connect_with(&cluster, impatient()).await;
    cluster.freeze(0);
    for (attempt, expected) in [NODE_TIMEOUT, Duration::ZERO].into_iter().enumerate() {
        let (error, took) = timed(locker.try_acquire("r")).await;
        assert_eq!(no_quorum(&error.unwrap_err()).failed(), 1);
        assert_eq!(took, expected, "attempt {attempt}");
    }
}

#[tokio::test(start_paused = true)]
async fn dead_node_of_two_is_an_outage_after_reconnect_fails() {
    let cluster = new_cluster(2);
    let locker = connect_with(&cluster, impatient()).await;
    cluster.crash(1);
    // The first attempt also tries to reconnect.
    for (attempt, expected) in [ONE_WAY + ROUND_TRIP, ONE_WAY].into_iter().enumerate() {
        let (error, took) = timed(locker.try_acquire("r")).await;
        assert_eq!(no_quorum(&error.unwrap_err()).failed(), 1);
        assert!(took <= expected, "attempt {attempt}: {took:?}");
        assert!(until_clean(&cluster).await <= ROUND_TRIP);
    }
}

#[tokio::test(start_paused = true)]
async fn quorum_is_based_on_configured_nodes() {
    let cluster = new_cluster(5);
    let client = cluster.client();
    let locker = connect_in(&client, impatient().max_ttl(Duration::from_secs(30))).await;
    client.set_link(0, LinkFaults::partitioned());
    client.set_link(1, LinkFaults::partitioned());
    let (guard, took) = timed(locker.try_acquire("r")).await;
    let mut guard = guard.unwrap();
    assert_eq!(took, ROUND_TRIP);
    let (extended, took) = timed(guard.extend(Duration::from_secs(20))).await;
    assert_eq!((extended, took), (Ok(()), ROUND_TRIP));

    client.set_link(2, LinkFaults::partitioned());
    let before = guard.remaining();
    let (error, took) = timed(guard.extend(Duration::from_secs(30))).await;
    let Err(ExtendError::Inconclusive { remaining, nodes }) = error else {
        panic!("two of five decided: {error:?}");
    };
    assert_eq!((took, nodes.failed()), (NODE_TIMEOUT, 3));
    assert_eq!(remaining, guard.remaining(), "an unconfirmed extension adds no validity");
    assert_eq!(remaining + took, before);

    let (error, took) = timed(locker.try_acquire("another")).await;
    assert_eq!(no_quorum(&error.unwrap_err()).failed(), 3);
    assert_eq!(took, Duration::ZERO);
}
