//! Releases that a node has not confirmed.
//!
//! Messages take 1 ms one way, unless a test says otherwise.

use std::{assert_matches, time::Duration};

use quorumlock::{NodeState, ReleaseError, sim::Persistence};

use crate::{
    fixture::{
        NODE_TIMEOUT, ONE_WAY, ROUND_TRIP, connect_with, holders, impatient, is_silent,
        new_cluster, pass, timed, timed_out, until, until_clean,
    },
    support::{futures::give_up_after, timing::MS},
};

#[tokio::test(start_paused = true)]
async fn lost_release_is_resent_after_reconnect() {
    let cluster = new_cluster(3);
    cluster.set_persistence(0, Persistence::Always);
    let locker = connect_with(&cluster, impatient()).await;
    let guard = locker.acquire("r").await.unwrap();
    cluster.freeze(0);
    let (released, took) = timed(guard.release()).await;
    assert_eq!((released, took), (Ok(()), ROUND_TRIP), "two of three confirm");

    cluster.crash(0);
    cluster.restart(0);
    assert_eq!(holders(&cluster), [0], "n0 lost its buffered requests but kept its key");
    // Reconnecting starts within 75 ms. The handshake and release take three one-way trips.
    let gone = until_clean(&cluster).await;
    assert!(gone <= ONE_WAY + MS(75) + ONE_WAY * 3, "{gone:?}");
}

#[tokio::test(start_paused = true)]
async fn release_on_a_frozen_majority_times_out_and_completes_later() {
    let cluster = new_cluster(5);
    let locker = connect_with(&cluster, impatient()).await;
    let (guard, other) = (locker.acquire("r").await.unwrap(), locker.acquire("s").await.unwrap());
    (0..3).for_each(|node| cluster.freeze(node));

    let (error, took) = timed(guard.release()).await;
    let error = error.unwrap_err();
    assert_matches!(error, ReleaseError::Unconfirmed { .. }, "{error}");
    assert_eq!(timed_out(error.nodes()), [0, 1, 2]);
    assert_eq!(took, NODE_TIMEOUT);
    until("the freeze to be detected", || is_silent(&locker, 0..3)).await;
    let (error, took) = timed(other.release()).await;
    assert_matches!(error, Err(ReleaseError::Unconfirmed { .. }));
    assert_eq!(took, Duration::ZERO, "three nodes are marked unresponsive");
    assert!(locker.nodes()[..3].iter().all(|node| node.owed_releases == 2));

    pass(MS(20)).await;
    (0..3).for_each(|node| cluster.thaw(node));
    assert_eq!(until_clean(&cluster).await, ROUND_TRIP);
}

// Otherwise pending releases would accumulate for as long as a node is down.
#[tokio::test(start_paused = true)]
async fn uncontacted_node_has_no_pending_releases() {
    let cluster = new_cluster(3);
    let locker = connect_with(&cluster, impatient()).await;
    cluster.crash(2);
    let is_down = || matches!(locker.nodes()[2].state, NodeState::Unreachable { .. });
    until("n2 to be down", is_down).await;
    // Requests wait for the first reconnect attempt, which starts immediately.
    pass(MS(200)).await;
    for number in 0..30 {
        // Three cases: cancelled before the driver reports the request as unsent, dropped, and
        // released.
        let resource = format!("r{number}");
        let polls = if number % 3 == 0 { 1 } else { 9 };
        let guard = give_up_after(polls, locker.try_acquire(&resource)).await;
        if number % 3 == 2 {
            guard.unwrap().unwrap().release().await.unwrap();
        }
    }
    pass(ROUND_TRIP).await;
    assert_eq!(holders(&cluster), [0; 0]);
    assert!(locker.nodes().iter().all(|node| node.owed_releases == 0), "{locker:?}");
}
