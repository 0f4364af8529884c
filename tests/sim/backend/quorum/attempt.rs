//! One attempt: its requests, latency, validity and token.
//!
//! Messages take 1 ms one way, unless a test says otherwise.

use std::{assert_matches, pin::pin, time::Duration};

use quorumlock::{AcquireError, ClockDrift, FencingToken, LockOptions};
use tokio::time::sleep;

use crate::{
    fixture::{
        ANOTHER, KEY, ONE_WAY, ROUND_TRIP, connect_with, holders, impatient, new_cluster, owner_on,
        pass, timed, until, until_clean,
    },
    support::{futures::give_up_after, timing::MS},
};

#[tokio::test(start_paused = true)]
async fn validity_is_counted_from_the_attempt_that_succeeded() {
    let cluster = new_cluster(3);
    let locker = connect_with(&cluster, impatient()).await;
    let (ttl, drift) = (Duration::from_secs(1), MS(12));
    let held_for = MS(1_200);
    (0..3).for_each(|node| cluster.set_key(node, KEY, ANOTHER, Some(held_for)));

    let options = LockOptions::new().ttl(ttl).wait_timeout(Duration::from_secs(10));
    let (guard, took) = timed(locker.with_options(options).acquire("r")).await;
    assert!(took > held_for && took < held_for + MS(300) + ROUND_TRIP, "{took:?}");
    assert_eq!(guard.unwrap().remaining() + ROUND_TRIP + drift, ttl);
}

// The grants arrive in time, but the caller is not polled until too late.
#[tokio::test(start_paused = true)]
async fn grant_polled_too_late_has_no_validity() {
    let cluster = new_cluster(3);
    let drift = ClockDrift::new(0, MS(500));
    let builder = impatient().sim_client(&cluster.client()).ttl(MS(1_000)).clock_drift(drift);
    let locker = builder.connect().await.unwrap();
    let mut acquiring = pin!(locker.try_acquire("r"));
    assert!(give_up_after(1, acquiring.as_mut()).await.is_none());
    sleep(MS(520)).await;
    let error = acquiring.await.unwrap_err();
    assert_matches!(error, AcquireError::ValidityUsedUp { .. }, "{error}");
    assert_eq!(until_clean(&cluster).await, ONE_WAY);
}

#[tokio::test(start_paused = true)]
async fn tokens_increase_and_take_one_round_trip() {
    for nodes in [1, 3, 5] {
        let cluster = new_cluster(nodes);
        let clients =
            [connect_with(&cluster, impatient()).await, connect_with(&cluster, impatient()).await];
        let mut last = FencingToken::new(0);
        for turn in 0..40 {
            let (guard, took) = timed(clients[turn % 2].try_acquire_fenced("r")).await;
            let guard = guard.unwrap();
            assert!(guard.token() > last, "{nodes} nodes: {} after {last}", guard.token());
            assert_eq!(took, ROUND_TRIP);
            last = guard.token();
            guard.release().await.unwrap();
            pass(ROUND_TRIP).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn try_acquire_sends_one_request_per_node() {
    let cluster = new_cluster(5);
    let (holder, locker) =
        (connect_with(&cluster, impatient()).await, connect_with(&cluster, impatient()).await);
    let _guard = holder.acquire("r").await.unwrap();
    let no_wait = LockOptions::new().wait_timeout(Duration::ZERO);
    for has_options in [false, true] {
        let before = cluster.operations();
        let attempt = async {
            if has_options {
                locker.with_options(no_wait).acquire("r").await
            } else {
                locker.try_acquire("r").await
            }
        };
        let (error, took) = timed(attempt).await;
        let error = error.unwrap_err();
        assert!(error.is_contended(), "{error}");
        assert_eq!((took, error.attempt().unwrap().attempts), (ROUND_TRIP, 1));
        pass(Duration::from_secs(1)).await;
        assert_eq!(cluster.operations() - before, 5);
    }
}

#[tokio::test(start_paused = true)]
async fn tied_vote_reports_contention_after_one_round_trip() {
    let cluster = new_cluster(4);
    let locker = connect_with(&cluster, impatient()).await;
    cluster.set_key(1, KEY, ANOTHER, None);
    cluster.set_key(3, KEY, ANOTHER, None);
    let (error, took) = timed(locker.try_acquire("r")).await;
    let error = error.unwrap_err();
    assert!(error.is_contended(), "{error}");
    assert_eq!((took, error.attempt().unwrap().quorum), (ROUND_TRIP, 3));
    let split = until("the rollback", || holders(&cluster) == [1, 3]).await;
    assert_eq!(split, ONE_WAY);
}

#[tokio::test(start_paused = true)]
async fn partial_grant_does_not_block_the_next_attempt() {
    let cluster = new_cluster(3);
    let locker = connect_with(&cluster, impatient()).await;
    cluster.set_key(1, KEY, ANOTHER, None);
    cluster.set_key(2, KEY, ANOTHER, None);
    let error = locker.try_acquire("r").await.unwrap_err();
    assert!(error.is_contended(), "{error}");
    let first = owner_on(&cluster, 0);
    assert!(first.is_some(), "n0 granted and has not received the release yet");

    cluster.delete_key(1, KEY);
    cluster.crash(2);
    let (guard, took) = timed(locker.try_acquire("r")).await;
    let owner = Some(guard.as_ref().unwrap().owner_id().to_string());
    assert_eq!(took, ROUND_TRIP);
    assert_eq!([owner_on(&cluster, 0), owner_on(&cluster, 1)], [owner.clone(), owner.clone()]);
    assert_ne!(owner, first, "each attempt has a new owner ID");
}

// A node grants a repeated request of the same owner again, so a reused ID would give a second holder.
#[tokio::test(start_paused = true)]
async fn each_attempt_has_its_own_owner_id() {
    let cluster = new_cluster(3);
    let locker = connect_with(&cluster, impatient()).await;
    let first = locker.try_acquire("r").await.unwrap();
    assert!(locker.try_acquire("r").await.unwrap_err().is_contended());

    let first_owner = first.owner_id();
    first.release().await.unwrap();
    assert_ne!(locker.try_acquire("r").await.unwrap().owner_id(), first_owner);
}
