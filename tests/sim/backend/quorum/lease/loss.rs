//! How a holder detects that its lock is lost or at risk.

use super::*;
use crate::fixture::new_cluster;

#[tokio::test(start_paused = true)]
async fn release_is_sent_once_and_distinguishes_missing_from_taken() {
    for another in [None, Some("another")] {
        let cluster = new_cluster(3);
        let options = LockOptions::new().without_renewal();
        let (_redlock, guard) = hold_by(&cluster, builder(&cluster.client()), options).await;
        for node in 0..3 {
            cluster.delete_key(node, KEY);
            if another.is_some() {
                cluster.set_key(node, KEY, another, None);
            }
        }
        let before = cluster.operations();
        let error = guard.release().await.unwrap_err();
        let taken = another.map(|_| Answer::Taken { remaining: None });
        let answer = NodeOutcome::Answered(taken.unwrap_or(Answer::Missing));
        let reported = error.nodes().iter().filter(|report| report.outcome == answer).count();
        assert!(error.is_lost() && reported >= 2, "{error}");
        pass(TTL).await;
        assert_eq!(cluster.operations() - before, 3);
        assert_eq!(owner_on(&cluster, 0).as_deref(), another);
    }
}

#[tokio::test(start_paused = true)]
async fn frozen_majority_causes_loss_at_expiry() {
    for ppm in [0, 5_000, -5_000] {
        let cluster = new_cluster(3);
        let client = cluster.client_with_clock(ppm);
        let (_redlock, guard) = hold_by(&cluster, builder(&client), LockOptions::new()).await;
        cluster.freeze(0);
        cluster.freeze(1);
        let left = client.true_span(guard.remaining());
        let ((), took) = timed(guard.lost()).await;
        assert!(took >= left && took < left + ROUND_TRIP, "{took:?} of {left:?} at {ppm} ppm");
        if ppm == 0 {
            assert_eq!((took, left), (VALIDITY - ROUND_TRIP, VALIDITY - ROUND_TRIP));
        }
        pass(MS(1)).await;
        assert!(guard.is_lost() && has_token(&guard));
        assert_eq!(holders(&cluster), [0, 1], "n2 is released immediately");
        cluster.thaw(0);
        cluster.thaw(1);
        until("the remaining releases", || holders(&cluster) == [0; 0]).await;
        pass(TTL).await;
        assert_eq!(holders(&cluster), [0; 0], "nothing is renewed or set again");
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_detects_keys_missing_on_a_majority() {
    for another in [None, Some("another")] {
        let cluster = new_cluster(3);
        let (_, locker, guard) = hold(&cluster).await;
        for node in [0, 1] {
            cluster.delete_key(node, KEY);
            if another.is_some() {
                cluster.set_key(node, KEY, another, None);
            }
        }
        let ((), took) = timed(guard.lost()).await;
        assert_eq!(cluster.now(), FIRST_RENEWAL + ROUND_TRIP, "after {took:?}");
        assert!(guard.is_lost() && has_token(&guard));
        assert_eq!(guard.at_risk().await, Duration::ZERO);
        pass(MS(10)).await;
        assert_eq!(owner_on(&cluster, 2), Some(guard.owner_id().to_string()), "not released");
        assert!(guard.release().await.unwrap_err().is_lost());
        let left = if another.is_some() { vec![0, 1] } else { vec![] };
        assert_eq!(holders(&cluster), left, "the holder left no key");
        assert_eq!(owner_on(&cluster, 0).as_deref(), another);
        assert!(locker.nodes().iter().all(|node| node.owed_releases == 0));
    }
}

/// Loses a lock by flushing one of the three nodes that granted it. The other two nodes were
/// unreachable at acquisition and have another owner's key at renewal. Returns once the holder
/// detects the loss.
async fn lost_by_a_flush(cluster: &SimCluster) -> (Locker, LockGuard, Locker) {
    let process = cluster.client();
    let other = builder(&process).connect().await.unwrap();
    let locker = builder(&cluster.client()).connect().await.unwrap();
    (0..2).for_each(|node| cluster.freeze(node));
    at(cluster, REQUESTED).await;
    let guard = locker.acquire("r").await.unwrap();
    // Ensures that earlier requests to these nodes are no longer executed.
    pass(MS(600)).await;
    for node in 0..2 {
        cluster.thaw(node);
        cluster.delete_key(node, KEY);
        cluster.set_key(node, KEY, Some("another"), None);
    }
    cluster.delete_key(2, KEY);
    process.set_link(2, LinkFaults::partitioned());
    assert!(timeout(RENEW_EVERY, guard.lost()).await.is_ok(), "three of five nodes refuse");
    (0..2).for_each(|node| cluster.delete_key(node, KEY));
    (locker, guard, other)
}

// The holder may rely on a validity that it read just before the loss, so the remaining keys must
// not be released early.
#[tokio::test(start_paused = true)]
async fn lost_lock_excludes_others_until_its_validity_ends() {
    let cluster = new_cluster(5);
    let (locker, guard, other) = lost_by_a_flush(&cluster).await;
    let end = REQUESTED + VALIDITY;
    assert!(cluster.now() < end - MS(500), "long before the end: {:?}", cluster.now());
    while cluster.now() < end - MS(50) {
        other
            .try_acquire("r")
            .await
            .expect_err("the holder may still rely on its reported validity");
        pass(MS(20)).await;
    }
    assert!(guard.is_lost() && has_token(&guard));
    // The remaining keys are released when the validity ends, even though the guard still exists.
    at(&cluster, end + ROUND_TRIP).await;
    assert_eq!(holders(&cluster), [0; 0]);
    other.try_acquire("r").await.unwrap().release().await.unwrap();
    assert!(guard.release().await.unwrap_err().is_lost());
    assert!(locker.nodes().iter().all(|node| node.owed_releases == 0));
}

#[tokio::test(start_paused = true)]
async fn releasing_a_lost_lock_frees_it_early() {
    for released in [true, false] {
        let cluster = new_cluster(5);
        let (_redlock, guard, other) = lost_by_a_flush(&cluster).await;
        if released {
            assert!(guard.release().await.unwrap_err().is_lost());
        } else {
            drop(guard);
        }
        pass(ROUND_TRIP).await;
        assert_eq!(holders(&cluster), [0; 0]);
        other.try_acquire("r").await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn long_pause_loses_the_lock_and_recreates_no_key() {
    // Pause before the renewal, while its requests are in flight, and while its replies are.
    for paused_ms in [500, 1_099, 1_100, 1_101, 1_102, 1_103] {
        for yields in 0..3 {
            let cluster = new_cluster(3);
            let (client, _redlock, guard) = hold(&cluster).await;
            at(&cluster, MS(paused_ms)).await;
            for _ in 0..yields {
                yield_now().await;
            }
            client.pause();
            pass(TTL + TTL).await;
            assert_eq!(holders(&cluster), [0; 0], "expired");
            let other = builder(&cluster.client()).connect().await.unwrap();
            other.try_acquire("r").await.unwrap().release().await.unwrap();
            assert!(
                guard.is_lost() && !has_token(&guard),
                "a paused client cannot signal the loss"
            );

            cluster.start_trace();
            client.resume();
            pass(Duration::ZERO).await;
            assert!(has_token(&guard), "paused at {paused_ms} ms");
            pass(TTL).await;
            assert_eq!(holders(&cluster), [0; 0]);
            let trace = cluster.take_trace();
            for node in 0..3 {
                for operation in ["extend", "acquire"] {
                    assert_eq!(sent(&trace, 0, node, operation), [0; 0], "{trace}");
                }
            }
            assert!(guard.release().await.unwrap_err().is_lost());
        }
    }
}

// A repair that was not sent before the pause must not be sent after it.
#[tokio::test(start_paused = true)]
async fn pause_during_repair_recreates_no_key() {
    for yields in 0..8 {
        let cluster = new_cluster(3);
        let (client, _redlock, guard) = hold(&cluster).await;
        cluster.delete_key(0, KEY);
        at(&cluster, FIRST_RENEWAL + ROUND_TRIP).await;
        for _ in 0..yields {
            yield_now().await;
        }
        client.pause();
        pass(TTL * 3).await;
        assert_eq!(holders(&cluster), [0; 0], "expired");
        cluster.start_trace();
        client.resume();
        pass(TTL).await;
        let trace = cluster.take_trace();
        assert!(has_token(&guard));
        assert_eq!(holders(&cluster), [0; 0], "after {yields} yields");
        assert_eq!(sent(&trace, 0, 0, "acquire"), [0; 0], "after {yields} yields: {trace}");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_renewal_signals_risk_but_not_loss() {
    let cluster = new_cluster(3);
    let (client, _redlock, guard) = hold(&cluster).await;
    assert!(give_up_after(1, guard.at_risk()).await.is_none());
    at(&cluster, MS(1_050)).await;
    partition(&client, 0);
    partition(&client, 1);

    let (left, took) = timed(guard.at_risk()).await;
    assert_eq!(took, MS(50) + NODE_TIMEOUT);
    assert_eq!(left, REQUESTED + VALIDITY - FIRST_RENEWAL - NODE_TIMEOUT);
    assert_eq!(guard.at_risk().await, left, "resolves immediately while at risk");
    assert!(is_not_lost(&guard).await);

    heal(&client, 0);
    heal(&client, 1);
    pass(RENEW_EVERY).await;
    assert!(is_not_lost(&guard).await);
    assert!(guard.remaining() > VALIDITY - RENEW_EVERY - MS(50), "{:?}", guard.remaining());
    assert!(give_up_after(1, guard.at_risk()).await.is_none(), "no longer at risk");
    pass(TTL * 5).await;
    assert!(is_not_lost(&guard).await);
}

#[tokio::test(start_paused = true)]
async fn renewal_retries_accelerate_until_expiry() {
    let cluster = new_cluster(3);
    let (client, _redlock, guard) = hold(&cluster).await;
    partition(&client, 0);
    partition(&client, 1);
    cluster.start_trace();
    guard.lost().await;
    let tries = sent(&cluster.take_trace(), 0, 2, "extend");
    assert_eq!(tries.first(), Some(&1_100));
    let gaps: Vec<u64> = tries.windows(2).map(|pair| pair[1] - pair[0]).collect();
    // The first attempt waits for the node timeout. The retry delay is a quarter of the remaining
    // 1,768 ms.
    assert_eq!(gaps.first(), Some(&(200 + 442)));
    assert!(gaps.windows(2).all(|pair| pair[1] <= pair[0]), "{gaps:?}");
    assert!(gaps.iter().all(|gap| *gap >= 200 + 20), "{gaps:?}");
    let end = tries.last().expect("at least one attempt");
    assert!((3_068 - 220..3_068).contains(end), "retries must last until expiry: {end}");
}

#[tokio::test(start_paused = true)]
async fn renewal_survives_a_reconnect() {
    for ms in 1_099..1_104 {
        let cluster = new_cluster(3);
        let (client, _redlock, guard) = hold(&cluster).await;
        at(&cluster, MS(ms)).await;
        (0..3).for_each(|node| client.reset_link(node));
        pass(TTL * 2).await;
        assert!(is_not_lost(&guard).await, "reset at {ms} ms");
        assert!(guard.remaining() > VALIDITY - RENEW_EVERY - MS(10));
        assert_eq!(holders(&cluster), [0, 1, 2]);
    }
}

// A reply only proves that the key lives for one TTL from its own request.
#[tokio::test(start_paused = true)]
async fn stale_reply_does_not_count_for_a_later_renewal() {
    let cluster = new_cluster(3);
    cluster.set_persistence(1, Persistence::Always);
    let client = cluster.client();
    // A renewal may still wait for a slow node when the next one is due.
    let builder = builder(&client).node_timeout(MS(400));
    let options = LockOptions::new().ttl(MS(1_000)).renew_every(MS(300));
    let (_redlock, guard) = hold_by(&cluster, builder, options).await;

    // All nodes execute the renewal at 400 ms, but n2 replies late.
    at(&cluster, MS(350)).await;
    let mut late = LinkFaults::default();
    late.block_replies = true;
    client.set_link(2, late);
    at(&cluster, MS(650)).await;
    assert_eq!(guard.remaining(), MS(400 + 988 - 650));

    // The renewal at 700 ms reaches only n0, and n2's late reply arrives.
    cluster.crash(1);
    let mut one_way = LinkFaults::default();
    one_way.block_requests = true;
    let mut both = one_way;
    both.block_replies = true;
    client.set_link(2, both);
    at(&cluster, MS(701)).await;
    client.set_link(2, one_way);
    at(&cluster, MS(710)).await;
    (0..3).for_each(|node| partition(&client, node));
    cluster.restart(1);
    pass(Duration::ZERO).await;
    assert!(guard.remaining() <= MS(400 + 988 - 710), "one of three: {:?}", guard.remaining());

    // On n1 and n2 the key lives until 1,401 ms.
    at(&cluster, MS(1_420)).await;
    let other = self::builder(&cluster.client()).connect().await.unwrap();
    let second = other.try_acquire("r").await;
    assert!(guard.is_lost() || second.is_err(), "two holders");
    assert!(cluster.broken_assumptions().is_empty());
}

#[tokio::test(start_paused = true)]
async fn stale_timeout_does_not_fail_a_later_renewal() {
    let cluster = new_cluster(5);
    let client = cluster.client();
    let builder = builder(&client).node_timeout(MS(400));
    let options = LockOptions::new().ttl(MS(1_000)).renew_every(MS(300));
    let (_redlock, guard) = hold_by(&cluster, builder, options).await;
    // The renewal at 400 ms reaches a majority. Its requests to n3 and n4 time out at 800 ms and
    // arrive at 900 ms.
    at(&cluster, MS(350)).await;
    (3..5).for_each(|node| client.set_link(node, LinkFaults::latency(500, 500)));
    // The renewal at 700 ms needs n3 or n4, which reply at 901 ms.
    at(&cluster, MS(650)).await;
    cluster.crash(2);
    (3..5).for_each(|node| heal(&client, node));
    at(&cluster, MS(790)).await;
    assert_eq!(guard.remaining(), MS(400 + 988 - 790));
    pass(MS(120)).await;
    assert!(give_up_after(1, guard.at_risk()).await.is_none(), "four of five renewed in time");
    assert_eq!(guard.remaining(), MS(700 + 988 - 910));
}

#[tokio::test(start_paused = true)]
async fn cancelling_the_loss_token_does_not_report_a_loss() {
    let cluster = new_cluster(1);
    let locker = Locker::builder().sim(&cluster).new_fleet().connect().await.unwrap();
    let guard = locker.acquire("a").await.unwrap();
    guard.lost_token().cancel();
    assert!(!guard.lost_token().is_cancelled());
}
