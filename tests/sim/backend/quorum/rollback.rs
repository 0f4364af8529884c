//! Failed and cancelled acquisitions leave no key.
//!
//! Messages take 1 ms one way, unless a test says otherwise.

use std::time::Duration;

use quorumlock::sim::LinkFaults;

use crate::{
    fixture::{
        ANOTHER, KEY, NODE_TIMEOUT, ONE_WAY, ROUND_TRIP, connect_in, holders, impatient,
        new_cluster, no_quorum, owner_on, pass, seeded_cluster, spread, timed, timed_out,
        until_clean,
    },
    support::{futures::give_up_after, timing::MS},
};

/// Drops an attempt after `polls` polls, and returns whether it had acquired the lock.
async fn acquired_within(polls: usize) -> bool {
    let cluster = new_cluster(5);
    let client = cluster.client();
    let locker = connect_in(&client, impatient()).await;
    spread(&client, 5);
    let guard = give_up_after(polls, locker.acquire("r")).await;
    let acquired = guard.is_some();
    drop(guard);

    // The acquire takes 5 ms to reach the farthest node, and the release directly follows it.
    pass(MS(5)).await;
    assert_eq!(holders(&cluster), [0; 0], "after {polls} polls");
    pass(MS(5)).await;
    assert!(locker.nodes().iter().all(|n| n.owed_releases == 0), "after {polls} polls");
    let again = locker.try_acquire("r").await;
    assert!(again.is_ok(), "after {polls} polls: {again:?}");
    acquired
}

// With a short timeout, the release would directly follow the acquire and the key would never be
// visible.
#[tokio::test(start_paused = true)]
async fn late_acquire_is_rolled_back_within_a_round_trip() {
    for (node_timeout, ghost) in [(MS(50), Duration::ZERO), (NODE_TIMEOUT, ROUND_TRIP)] {
        let cluster = new_cluster(3);
        let locker = impatient()
            .sim_client(&cluster.client())
            .node_timeout(node_timeout)
            .connect()
            .await
            .unwrap();
        cluster.freeze(0);
        cluster.freeze(1);
        let (error, took) = timed(locker.try_acquire("r")).await;
        no_quorum(&error.unwrap_err());
        assert_eq!(took, node_timeout);

        pass(MS(20)).await;
        assert_eq!(holders(&cluster), [0; 0], "n2 is released immediately");
        cluster.thaw(0);
        cluster.thaw(1);
        assert_eq!(until_clean(&cluster).await, ghost);
    }
}

#[tokio::test(start_paused = true)]
async fn grant_with_a_lost_reply_is_released() {
    let cluster = new_cluster(3);
    let client = cluster.client();
    let locker = connect_in(&client, impatient()).await;
    let mut loses_replies = LinkFaults::default();
    loses_replies.lose_reply = 100;
    client.set_link(1, loses_replies);
    cluster.crash(2);

    let (error, took) = timed(locker.try_acquire("r")).await;
    assert_eq!(timed_out(no_quorum(&error.unwrap_err())), [1]);
    assert_eq!(took, NODE_TIMEOUT);
    assert_eq!(holders(&cluster), [0, 1], "n1 had granted");
    client.set_link(1, LinkFaults::default());
    // The lost reply desynchronizes the connection, which the second probe detects 250 ms later.
    // Reconnecting starts within 75 ms. The handshake and release take three one-way trips.
    let gone = until_clean(&cluster).await;
    assert!(gone <= MS(250) + ROUND_TRIP + MS(75) + ONE_WAY * 3, "{gone:?}");
}

#[tokio::test(start_paused = true)]
async fn acquire_cancelled_at_any_poll_leaves_no_key() {
    let mut acquired = Vec::new();
    for polls in 0..6 {
        acquired.push(acquired_within(polls).await);
    }
    // The first poll sends the requests, and the second reads the replies of a quorum.
    assert_eq!(acquired, [false, false, true, true, true, true]);
}

#[tokio::test(start_paused = true)]
async fn wait_cancelled_at_any_poll_leaves_no_key() {
    for polls in 0..40 {
        let cluster = seeded_cluster(3, 7);
        let client = cluster.client();
        let locker = connect_in(&client, impatient()).await;
        spread(&client, 3);
        cluster.set_key(1, KEY, ANOTHER, None);
        cluster.set_key(2, KEY, ANOTHER, None);
        let guard = give_up_after(polls, locker.acquire("r")).await;
        assert!(guard.is_none(), "another owner holds two of three nodes");
        pass(ONE_WAY).await;
        assert_eq!(holders(&cluster), [1, 2], "after {polls} polls");
        assert_eq!(owner_on(&cluster, 1).as_deref(), ANOTHER, "the other owner's key remains");
    }
}
