//! A client promptly replaces a connection that is reset or has lost a request.

use futures::future::{join, join_all};
use quorumlock::{
    NodeState,
    sim::{LinkFaults, SimClient},
};

use crate::{
    fixture::{holders, new_cluster, pass, process, until_clean},
    support::timing::MS,
};

/// Discards the requests that are sent to node 0 in the next `ms` milliseconds.
async fn lose_requests(client: &SimClient, ms: u64) {
    let mut lossy = LinkFaults::default();
    lossy.lose_request = 100;
    client.set_link(0, lossy);
    pass(MS(ms)).await;
    client.set_link(0, LinkFaults::default());
}

#[tokio::test(start_paused = true)]
async fn reply_to_the_next_request_does_not_count_for_a_lost_one() {
    let cluster = new_cluster(1);
    let (client, locker) = process(&cluster).await;
    cluster.set_key(0, "quorumlock:lock:held", Some("another"), None);
    let next = async {
        lose_requests(&client, 1).await;
        locker.try_acquire("free").await
    };
    let (free, held) = join(next, locker.try_acquire("held")).await;
    assert!(held.unwrap_err().is_contended());
    assert!(free.is_ok(), "{free:?}");
}

// The reply to the first probe arrives in place of the reply to a request that has timed out.
#[tokio::test(start_paused = true)]
async fn mismatched_reply_to_an_expired_request_causes_a_reconnect() {
    let cluster = new_cluster(3);
    let (client, locker) = process(&cluster).await;
    let attempts = join_all(["a", "b", "c", "d"].map(|name| locker.try_acquire(name)));
    let _guards = join(lose_requests(&client, 1), attempts).await;
    pass(MS(220)).await;
    assert_eq!(locker.nodes()[0].state, NodeState::Voting);
}

// An idle client sends only inspections.
#[tokio::test(start_paused = true)]
async fn reply_to_an_inspection_resets_the_backoff() {
    let cluster = new_cluster(3);
    let (client, locker) = process(&cluster).await;
    for reset in 0..5 {
        client.reset_link(0);
        pass(MS(20)).await;
        assert_eq!(locker.nodes()[0].state, NodeState::Voting, "after reset {reset}");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_reload_of_the_scripts_delays_a_release_by_at_most_the_reply_timeout() {
    // The longer loss includes the probe that follows the inspection.
    for lost_ms in [5, 1_000] {
        let cluster = new_cluster(3);
        let (client, locker) = process(&cluster).await;
        let guard = locker.acquire("r").await.unwrap();
        cluster.flush_scripts(0);
        drop(guard);
        pass(MS(1)).await;
        lose_requests(&client, lost_ms).await;
        assert_eq!(holders(&cluster), [0]);
        let took = MS(lost_ms) + until_clean(&cluster).await;
        assert!(took < MS(2_020), "{took:?} after a loss of {lost_ms} ms");
    }
}
