//! Renewals restore the key on nodes that lack it.

use super::*;
use crate::fixture::new_cluster;

#[tokio::test(start_paused = true)]
async fn renewal_repairs_missing_keys_and_preserves_foreign_keys() {
    let cluster = new_cluster(5);
    let (_, _redlock, guard) = hold(&cluster).await;
    cluster.delete_key(0, KEY);
    cluster.delete_key(1, KEY);
    cluster.set_key(1, KEY, Some("another"), Some(TTL * 3));
    at(&cluster, FIRST_RENEWAL + ROUND_TRIP).await;
    pass(Duration::ZERO).await;
    assert_eq!(owner_on(&cluster, 0), None, "the repair is in flight");
    pass(MS(1)).await;
    assert_eq!(owner_on(&cluster, 0), Some(guard.owner_id().to_string()));
    assert_eq!(cluster.pttl(0, KEY), 3_000);
    pass(TTL).await;
    assert_eq!(owner_on(&cluster, 1).as_deref(), Some("another"));
    assert!(cluster.pttl(1, KEY) < 5_000, "the other owner's key is not extended");
    guard.release().await.unwrap();
    pass(MS(1)).await;
    assert_eq!(holders(&cluster), [1]);
}

#[tokio::test(start_paused = true)]
async fn repaired_node_counts_from_the_next_renewal() {
    let cluster = new_cluster(3);
    let (_, _redlock, guard) = hold(&cluster).await;
    cluster.delete_key(0, KEY);
    cluster.freeze(1);
    let (left, took) = timed(guard.at_risk()).await;
    assert_eq!(took, RENEW_EVERY - ROUND_TRIP + NODE_TIMEOUT, "only n2 had it");
    assert_eq!(left, REQUESTED + VALIDITY - cluster.now(), "n0 was not counted");
    pass(ROUND_TRIP).await;
    assert_eq!(owner_on(&cluster, 0), Some(guard.owner_id().to_string()), "n0 is repaired");
    pass(left / 4).await;
    assert_eq!(guard.remaining(), VALIDITY - ROUND_TRIP, "with n0 and n2");
    assert!(give_up_after(1, guard.at_risk()).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn node_down_at_acquisition_is_repaired_and_released() {
    let cluster = new_cluster(3);
    let locker = builder(&cluster.client()).connect().await.unwrap();
    cluster.freeze(2);
    at(&cluster, REQUESTED).await;
    let guard = locker.acquire("r").await.unwrap();
    cluster.delete_key(2, KEY);
    cluster.thaw(2);
    at(&cluster, FIRST_RENEWAL + ROUND_TRIP * 2).await;
    assert_eq!(owner_on(&cluster, 2), Some(guard.owner_id().to_string()));
    guard.release().await.unwrap();
    pass(MS(1)).await;
    assert_eq!(holders(&cluster), [0; 0]);
}

// Without the repair, a node that refuses `try_acquire` needs no release.
#[tokio::test(start_paused = true)]
async fn node_that_refused_the_acquire_is_repaired_and_released() {
    let cluster = new_cluster(3);
    let locker = builder(&cluster.client()).connect().await.unwrap();
    cluster.set_key(2, KEY, Some("another"), Some(MS(5)));
    let guard = locker.try_acquire("r").await.unwrap();
    pass(RENEW_EVERY * 2).await;
    assert_eq!(owner_on(&cluster, 2), Some(guard.owner_id().to_string()));
    guard.release().await.unwrap();
    pass(MS(1)).await;
    assert_eq!(holders(&cluster), [0; 0]);
}

// The node may have granted the lock to another client and then restored our key from an older copy
// of its data.
#[tokio::test(start_paused = true)]
async fn expired_vote_is_reacquired_instead_of_extended() {
    let cluster = new_cluster(3);
    let (client, _redlock, guard) = hold(&cluster).await;
    let (owner, whose) = (guard.owner_id().to_string(), cluster.keys(2).remove(KEY));
    partition(&client, 2);
    pass(TTL + RENEW_EVERY).await;
    cluster.crash(2);
    cluster.restart(2);
    cluster.set_key(2, KEY, whose.as_deref(), Some(MS(2_500)));
    heal(&client, 2);
    pass(MS(2_800)).await;
    assert_eq!(owner_on(&cluster, 2), None, "the quarantined node extended nothing");
    pass(TTL).await;
    assert_eq!(owner_on(&cluster, 2), Some(owner), "the admitted node granted the lock");
}
