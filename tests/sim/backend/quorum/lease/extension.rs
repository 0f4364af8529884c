//! The validity of locks that are only extended manually.

use super::*;
use crate::fixture::new_cluster;

async fn hold_unrenewed(cluster: &SimCluster, client: &SimClient) -> (Locker, LockGuard) {
    hold_by(cluster, builder(client), LockOptions::new().without_renewal()).await
}

#[tokio::test(start_paused = true)]
async fn short_extension_does_not_reduce_the_validity() {
    let cluster = new_cluster(3);
    let (_locker, mut guard) = hold_unrenewed(&cluster, &cluster.client()).await;
    guard.extend(TTL / 3).await.unwrap();
    assert_eq!(cluster.now() + guard.remaining(), REQUESTED + VALIDITY);
}

// The keys outlast the validity by the drift allowance, so every node executes the extension.
#[tokio::test(start_paused = true)]
async fn extension_that_is_confirmed_after_expiry_does_not_revive_the_lock() {
    let cluster = new_cluster(3);
    let client = cluster.client();
    let (_locker, mut guard) = hold_unrenewed(&cluster, &client).await;
    at(&cluster, REQUESTED + VALIDITY - MS(10)).await;
    (0..3).for_each(|node| client.set_link(node, LinkFaults::latency(8, 8)));
    let error = guard.extend(TTL).await.unwrap_err();
    assert!(error.is_lost() && !error.to_string().contains("no reply within"), "{error}");
    assert!(guard.is_lost() && has_token(&guard));
    pass(MS(20)).await;
    assert_eq!(holders(&cluster), [0; 0]);
}

// The paused watchdog cannot end the lease before the caller reads the replies.
#[tokio::test(start_paused = true)]
async fn extension_that_is_polled_after_expiry_does_not_revive_the_lock() {
    let cluster = new_cluster(3);
    let client = cluster.client();
    let (_locker, mut guard) = hold_unrenewed(&cluster, &client).await;
    at(&cluster, REQUESTED + VALIDITY - MS(10)).await;
    let mut extending = Box::pin(guard.extend(TTL));
    assert!(give_up_after(1, &mut extending).await.is_none());
    pass(ROUND_TRIP).await;
    client.pause();
    pass(MS(20)).await;
    assert!(extending.await.unwrap_err().is_lost());
    assert!(guard.is_lost());
}

// An extension ignores the slowest node's reply, so that node's vote is the first to expire.
#[tokio::test(start_paused = true)]
async fn renewal_waits_for_another_node_if_a_vote_expires_before_its_confirmation() {
    for is_manual in [true, false] {
        let cluster = new_cluster(3);
        let (client, _locker, mut guard) = hold(&cluster).await;
        client.set_link(2, LinkFaults::latency(2, 2));
        for requested in [1_000, 1_900, 2_060] {
            at(&cluster, MS(requested)).await;
            guard.extend(TTL).await.unwrap();
        }

        // The watchdog renews at 3,060 ms, and the vote of node 2 expires at 3,068 ms.
        at(&cluster, MS(3_059)).await;
        for (node, latency) in [6, 5, 5].into_iter().enumerate() {
            client.set_link(node, LinkFaults::latency(latency, latency));
        }
        if is_manual {
            guard.extend(TTL).await.unwrap();
        } else {
            assert!(timeout(MS(20), guard.at_risk()).await.is_err());
        }
        assert!(guard.remaining() > VALIDITY - MS(50), "manual: {is_manual}");
    }
}

#[tokio::test(start_paused = true)]
async fn detach_counts_a_vote_that_would_expire_while_another_node_is_silent() {
    let cluster = new_cluster(3);
    let client = cluster.client();
    let (_locker, mut guard) = hold_unrenewed(&cluster, &client).await;
    client.set_link(2, LinkFaults::latency(2, 2));
    at(&cluster, MS(1_000)).await;
    guard.extend(TTL).await.unwrap();

    at(&cluster, REQUESTED + VALIDITY - MS(10)).await;
    client.set_link(0, LinkFaults::partitioned());
    assert_eq!(guard.detach(TTL).await.unwrap().resource(), "r");
}

#[tokio::test(start_paused = true)]
async fn extension_that_detects_a_loss_ends_the_validity() {
    let cluster = new_cluster(3);
    let (_locker, mut guard) = hold_unrenewed(&cluster, &cluster.client()).await;
    (0..2).for_each(|node| cluster.delete_key(node, KEY));
    assert!(guard.extend(TTL).await.unwrap_err().is_lost());
    assert!(guard.remaining().is_zero() && has_token(&guard));
}

#[tokio::test(start_paused = true)]
async fn keys_outlast_the_validity_within_the_drift_allowance() {
    for is_extended in [false, true] {
        let cluster = new_cluster(3);
        (0..3).for_each(|node| cluster.set_clock_rate(node, 4_900));
        let client = cluster.client_with_clock(-4_900);
        let (_locker, mut guard) =
            hold_by(&cluster, extending(&client), LockOptions::new().without_renewal()).await;
        if is_extended {
            guard.extend(TTL * 4).await.unwrap();
        }
        client.pause();
        pass(client.true_span(guard.remaining())).await;
        assert_eq!(holders(&cluster), [0, 1, 2], "extended: {is_extended}");
    }
}
