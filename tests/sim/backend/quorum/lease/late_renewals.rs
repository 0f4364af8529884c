//! A late renewal reply counts only while the vote that it extends is valid.

use std::time::Duration;

use crate::fixture::new_cluster;
use quorumlock::{
    Locker,
    sim::{LinkFaults, Persistence},
};
use tokio::time::{Instant, sleep_until};

/// Node 2 misses the first renewal, so its vote expires at 9.9 s and the lock at 13.2 s. The second renewal, at 6.7 s,
/// needs that node's reply, which arrives on a retired connection at `reply_ms`.
async fn is_renewed_by_reply_at(reply_ms: u64) -> bool {
    let cluster = new_cluster(3);
    cluster.set_persistence(2, Persistence::Always);
    let client = cluster.client();
    let builder = Locker::builder().sim_client(&client).new_fleet().trust_durability();
    let locker = builder.connect().await.unwrap();
    let started = Instant::now();
    let at = |ms: u64| sleep_until(started + Duration::from_millis(ms));
    let guard = locker.acquire("r").await.unwrap();
    at(2_000).await;
    cluster.crash(2);
    at(4_500).await;
    cluster.restart(2);

    at(6_600).await;
    client.set_link(1, LinkFaults::partitioned());
    let mut faults = LinkFaults::default();
    faults.block_replies = true;
    client.set_link(2, faults);
    at(reply_ms).await;
    // Blocking requests prevents a renewal on a new connection.
    (faults.block_requests, faults.block_replies) = (true, false);
    client.set_link(2, faults);

    at(13_000).await;
    assert!(!guard.is_lost());
    at(13_500).await;
    !guard.is_lost()
}

#[tokio::test(start_paused = true)]
async fn reply_before_the_votes_expiry_counts() {
    assert!(is_renewed_by_reply_at(9_800).await);
}

#[tokio::test(start_paused = true)]
async fn reply_after_the_votes_expiry_is_ignored() {
    assert!(!is_renewed_by_reply_at(10_000).await);
}
