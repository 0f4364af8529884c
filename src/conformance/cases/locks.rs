//! The contract of the backend interface: acquisition, leases and names.

use std::{
    assert_matches,
    cell::{Cell, RefCell},
    pin::pin,
    thread,
};

use futures::future::{join, join_all};
use tokio::time::{Instant, sleep};

use crate::{
    AcquireError, ExtendError, LockGuard, LockOptions, Locker, Once,
    conformance::{
        context::{
            Context, HOUR, POLL, SECOND, TTL, assert_acquirable, assert_contended, assert_waits,
            connect, eventually, give_up_after, renewed,
        },
        runner::{Case, cases},
    },
};

pub(super) const CASES: &[Case] = cases![
    lock_is_exclusive_until_released,
    contenders_get_increasing_tokens_one_at_a_time,
    cancelled_acquire_cleans_up,
    cancelled_and_timed_out_waiters_leave_the_queue,
    drop_outside_a_runtime_releases,
    loss_is_permanent,
    renewal_keeps_a_lock_beyond_its_ttl,
    waiters_acquire_in_arrival_order,
    extend_outlasts_the_original_expiry,
    max_hold_ends_a_renewed_lock,
    key_prefixes_are_isolated,
    odd_names_are_distinct_locks,
    invalid_names_are_rejected,
];

async fn lock_is_exclusive_until_released(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let guard = a.try_acquire("lock").await.unwrap();
    assert!(guard.nodes().done() > 0);
    assert_contended(&a, "lock").await;
    assert_contended(&b, "lock").await;
    assert_acquirable(&b, "other").await;
    guard.release().await.unwrap();
    assert_acquirable(&b, "lock").await;
}

async fn contenders_get_increasing_tokens_one_at_a_time(cx: &Context) {
    let (a, b) = cx.pair().await;
    let last = Cell::default();
    join_all([&a, &a, &b, &b].map(async |locker| {
        for _ in 0..5 {
            let guard = locker.acquire_fenced("lock").await.unwrap();
            let token = Some(guard.token());
            assert!(last.replace(token) < token);
            sleep(POLL).await;
            assert_eq!(last.get(), token, "two holders");
            guard.release().await.unwrap();
        }
    }))
    .await;
}

async fn cancelled_acquire_cleans_up(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    for polls in 1..=6 {
        let locker = a.clone();
        // In its own task, only the acquisition's progress causes a poll.
        let attempt = async move { give_up_after(polls, locker.acquire_fenced("lock")).await };
        tokio::spawn(attempt).await.unwrap();
        sleep(POLL).await;
        assert_acquirable(&b, "lock").await;
    }
}

async fn cancelled_and_timed_out_waiters_leave_the_queue(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let guard = a.acquire("lock").await.unwrap();
    assert_waits(b.acquire("lock")).await;
    let options = LockOptions::new().wait_timeout(2 * SECOND);
    let error = b.with_options(options).acquire("lock").await.unwrap_err();
    assert!(error.is_contended(), "{error}");
    guard.release().await.unwrap();
    assert_acquirable(&a, "lock").await;
}

async fn drop_outside_a_runtime_releases(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let guard = a.acquire("lock").await.unwrap();
    thread::spawn(move || drop(guard)).join().unwrap();
    assert_acquirable(&b, "lock").await;
}

async fn loss_is_permanent(cx: &Context) {
    let (a, b) = cx.pair().await;
    let options = LockOptions::new().without_renewal();
    let mut old = a.with_options(options).acquire_fenced("lock").await.unwrap();
    assert!(old.remaining() < TTL);
    let new = b.acquire_fenced("lock").await.unwrap();
    assert!(old.is_lost(), "two holders");
    assert!(new.token() > old.token());
    old.lost().await;
    old.lost_token().cancelled().await;
    assert!(old.extend(TTL).await.unwrap_err().is_lost());
    assert!(old.remaining().is_zero());
    assert!(old.release().await.unwrap_err().is_lost());
    assert_contended(&a, "lock").await;
    new.release().await.unwrap();
}

async fn renewal_keeps_a_lock_beyond_its_ttl(cx: &Context) {
    let (a, b) = cx.pair().await;
    let guard = a.acquire("lock").await.unwrap();
    sleep(TTL).await;
    renewed(&guard).await;
    assert_contended(&b, "lock").await;
    guard.release().await.unwrap();
}

async fn waiters_acquire_in_arrival_order(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let (c, d) = cx.long_ttl_pair().await;
    let guard = a.acquire("lock").await.unwrap();
    let order: RefCell<Vec<u32>> = RefCell::default();
    let enter = async |locker: &Locker, position: u32| {
        let _guard = locker.acquire("lock").await.unwrap();
        order.borrow_mut().push(position);
    };

    let mut one = pin!(enter(&d, 1));
    until_queued(&a, 1, &mut one).await;
    let mut two = pin!(join(enter(&b, 2), one));
    until_queued(&a, 2, &mut two).await;
    let mut three = pin!(join(enter(&c, 3), two));
    until_queued(&a, 3, &mut three).await;

    join(guard.release(), three).await.0.unwrap();
    assert_eq!(order.take(), [1, 2, 3]);
}

/// Polls `calls` until the queue of "lock" has `count` waiters.
async fn until_queued(locker: &Locker, count: usize, mut calls: impl Future + Unpin) {
    eventually("the waiter to queue", async || {
        assert_waits(&mut calls).await;
        let holders = locker.holders_of(["lock"]).await;
        holders.is_ok_and(|holders| holders.iter().any(|(_, held)| held.waiters() == Some(count)))
    })
    .await;
}

async fn extend_outlasts_the_original_expiry(cx: &Context) {
    let (a, b) = cx.pair().await;
    let options = LockOptions::new().without_renewal();
    let mut guard = a.with_options(options).acquire("lock").await.unwrap();
    for _ in 0..=TTL.as_secs() {
        sleep(SECOND).await;
        guard.extend(TTL).await.unwrap();
    }
    assert_contended(&b, "lock").await;

    let longer = guard.extend(2 * TTL).await;
    assert_eq!(guard.remaining() > TTL, longer.is_ok());
    if cx.can_extend_beyond_ttl {
        longer.unwrap();
    } else {
        assert_matches!(longer, Err(ExtendError::Options(_)));
    }
    guard.release().await.unwrap();
}

async fn max_hold_ends_a_renewed_lock(cx: &Context) {
    let (a, b) = cx.pair().await;
    let started = Instant::now();
    let options = LockOptions::new().max_hold(2 * SECOND);
    let guard = a.with_options(options).acquire("lock").await.unwrap();
    let _next = b.acquire("lock").await.unwrap();
    assert!(guard.is_lost(), "two holders");
    assert!(started.elapsed() >= 2 * SECOND);
}

async fn key_prefixes_are_isolated(cx: &Context) {
    let nested = cx.builder().key_prefix(format!("{}nested:", cx.prefix));
    let (a, b) = join(cx.client(), connect(nested)).await;
    let _guard = b.acquire("lock").await.unwrap();
    assert_eq!(b.once("job", HOUR, async |_| Ok::<(), ()>(())).await, Ok(Once::Ran(())));
    assert_eq!(a.holders().await, Ok(vec![]));
    assert_eq!(a.completions().await, Ok(vec![]));
    assert_acquirable(&a, "lock").await;
}

async fn odd_names_are_distinct_locks(cx: &Context) {
    let (a, b) = cx.pair().await;
    let longest = "x".repeat(1_024);
    let mut names = vec![
        &longest, " ", "a/b", "a/", "a", "A", "a%2Fb", "a:b", "a b", "a\r\nb", "\0", "{a}", "é",
        "*",
    ];

    let mut guards = Vec::new();
    for name in &names {
        guards.push(a.try_acquire(name).await.unwrap());
        assert_contended(&b, name).await;
    }
    assert_eq!(guards.iter().map(LockGuard::resource).collect::<Vec<_>>(), names);

    names.sort_unstable();
    let listed: Vec<String> =
        b.holders().await.unwrap().into_iter().map(|(name, _)| name).collect();
    assert_eq!(listed, names);
}

async fn invalid_names_are_rejected(cx: &Context) {
    let locker = cx.client().await;
    for name in ["", &"x".repeat(1_025)] {
        for error in [
            locker.acquire(name).await.unwrap_err(),
            locker.acquire_all(["valid", name]).await.unwrap_err(),
            locker.permit(name, 2).await.unwrap_err(),
            locker.holder(name).await.unwrap_err(),
            locker.delete_completion(name).await.unwrap_err(),
        ] {
            assert_matches!(error, AcquireError::Options(_), "{error}");
        }
    }
}
