//! A client takes only as many locks as it can renew, and is delayed for no other reason.

use std::{cell::RefCell, time::Duration};

use futures::{StreamExt, future::join_all, stream};
use quorumlock::{AcquireError, LockGuard, LockOptions, Locker};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    limited::{Limited, Shape},
    logs::Logs,
    model::{Fault, TTL},
    support::timing::{HOUR, MINUTE, MS, SECOND, SECS},
};

pub(crate) const SERIAL: Shape =
    Shape { writers: 1, batch: 1, commit: Duration::from_millis(10), declared: 8 };
const POOL: Shape = Shape { writers: 4, commit: Duration::from_millis(25), ..SERIAL };
const GROUPED: Shape =
    Shape { writers: 1, batch: 10, commit: Duration::from_millis(80), declared: 32 };
const SLOW: Shape = Shape { commit: Duration::from_millis(40), ..SERIAL };
pub(crate) const DISTANT: Shape =
    Shape { writers: 1_000, commit: Duration::from_millis(250), ..SERIAL };
const SHAPES: [Shape; 5] = [SERIAL, POOL, GROUPED, SLOW, DISTANT];

/// Takes new locks for 20 s. Each of the `tasks` pauses after each call.
pub(crate) async fn take_all(
    locker: &Locker,
    prefix: &str,
    tasks: usize,
    pause: Duration,
) -> Vec<LockGuard> {
    let guards = RefCell::new(Vec::new());
    let take = async |task: usize| {
        for index in 0..u32::MAX {
            let result = locker.acquire(&format!("{prefix}{task}-{index}")).await;
            guards.borrow_mut().extend(result);
            sleep(pause).await;
        }
    };
    timeout(SECS(20), join_all((0..tasks).map(take))).await.unwrap_err();
    guards.into_inner()
}

/// Takes `count` locks without waiting, and fails if one is refused.
pub(crate) async fn take(
    locker: &Locker,
    prefix: &str,
    count: usize,
    tasks: usize,
) -> Vec<LockGuard> {
    let take = async |index| locker.try_acquire(&format!("{prefix}{index}")).await.unwrap();
    stream::iter(0..count).map(take).buffer_unordered(tasks).collect().await
}

pub(crate) async fn full_client() -> (Limited, Locker, Vec<LockGuard>) {
    let (store, locker) = Limited::connect(SERIAL).await;
    let guards = take_all(&locker, "held", 8, MS(0)).await;
    (store, locker, guards)
}

pub(crate) async fn assert_survive_half_speed(
    store: &Limited,
    guards: &[LockGuard],
    ttl: Duration,
) {
    let shape = store.disk().shape;
    store.disk().shape.commit *= 2;
    sleep(3 * ttl).await;
    let lost = guards.iter().filter(|guard| guard.is_lost()).count();
    assert_eq!(lost, 0, "of {} on {shape:?}", guards.len());
}

async fn assert_keeps_granting(locker: &Locker, time: Duration) {
    let started = Instant::now();
    while started.elapsed() < time {
        locker.try_acquire("x").await.unwrap().release().await.unwrap();
        sleep(MS(50)).await;
    }
}

pub(crate) fn assert_names_the_load(error: &AcquireError) {
    assert!(error.is_no_quorum() && error.is_retryable(), "{error}");
    assert!(error.to_string().contains("renewing this client's"), "{error}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn full_client_loses_no_lock_at_half_speed() {
    for shape in SHAPES {
        for (tasks, pause) in [(4, MS(100)), (1_000, MS(0))] {
            let (store, locker) = Limited::connect(shape).await;
            let guards = take_all(&locker, "x", tasks, pause).await;
            assert_survive_half_speed(&store, &guards, TTL).await;
            assert!(guards.len() > shape.writes_per_second());
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn mixed_ttls_survive_half_speed() {
    for shape in [SERIAL, SLOW] {
        let (store, locker) = Limited::connect(shape).await;
        let mut guards = take(&locker, "short", 20, 1).await;
        let long = locker.with_options(LockOptions::new().ttl(SECS(30)));
        guards.extend(take_all(&long, "long", 64, MS(0)).await);
        assert_survive_half_speed(&store, &guards, SECS(30)).await;
        assert!(guards.len() > 3 * shape.writes_per_second());
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn group_commit_grants_five_thousand_locks() {
    let (store, locker) =
        Limited::connect(Shape { batch: 100, commit: MS(25), declared: 256, ..GROUPED }).await;
    let guards = timeout(SECS(30), take(&locker, "x", 5_000, 500)).await.unwrap();
    assert_survive_half_speed(&store, &guards, TTL).await;
}

#[tokio::test(start_paused = true)]
async fn blocked_row_delays_no_grant() {
    let (store, locker) = Limited::connect(SERIAL).await;
    let _blocked = locker.acquire("blocked").await.unwrap();
    store.model.state().failing = Some(("blocked", Fault::SlowRequest(HOUR)));
    let _guards = take(&locker, "x", 31, 1).await;
    for _ in 0..4 {
        sleep(SECS(2)).await;
        locker.try_acquire("y").await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn full_client_reports_its_load_and_no_contention() {
    let (store, locker, _guards) = full_client().await;
    assert_names_the_load(&timeout(MS(1), locker.try_acquire("x")).await.unwrap().unwrap_err());

    // There are more calls than turns in the local queue.
    let started = Instant::now();
    let waiting = locker.with_options(LockOptions::new().wait_timeout(SECS(2)));
    let wait = async |_| {
        assert_names_the_load(&waiting.acquire("x").await.unwrap_err());
        assert!(started.elapsed() >= SECS(2));
    };
    join_all((0..10).map(wait)).await;
    assert_eq!(store.model.holder("x"), None);
    assert!(locker.is_ready());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn full_client_warns_once_with_the_number_and_the_remedy() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let (_store, locker, guards) = full_client().await;
    drop(guards);
    sleep(TTL).await;
    let guards = take_all(&locker, "again", 8, MS(0)).await;
    assert_names_the_load(&locker.try_acquire("x").await.unwrap_err());

    let [warning] = logs.messages().try_into().unwrap();
    let number = warning.split(' ').find_map(|word| word.parse::<usize>().ok()).unwrap();
    assert!(number.abs_diff(guards.len()) < guards.len() / 4, "{warning}");
    assert!(warning.contains("raise the TTL and max_ttl"), "{warning}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn full_client_still_extends_resumes_and_releases() {
    let (store, locker, mut guards) = full_client().await;
    store.disk().shape.commit = MS(15);
    sleep(SECS(15)).await;

    let mut guard = guards.pop().unwrap();
    guard.extend(SECS(10)).await.unwrap();
    let ticket = guard.detach(SECS(10)).await.unwrap();
    locker.resume(&ticket).await.unwrap().release().await.unwrap();
    let _unrenewed =
        locker.with_options(LockOptions::new().without_renewal()).try_acquire("y").await.unwrap();
    assert_names_the_load(&locker.try_acquire("x").await.unwrap_err());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn waiter_is_granted_after_releases() {
    for kept in [0, 100] {
        let (_store, locker, mut guards) = full_client().await;
        let mut waiter = Box::pin(locker.acquire("x"));
        timeout(SECOND, &mut waiter).await.unwrap_err();
        guards.truncate(kept);
        let _guard = timeout(SECS(2), waiter).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn latency_delays_no_grant() {
    for (latency, ttl, declared, count) in
        [(1_900, TTL, 8, 8), (800, TTL, 8, 24), (800, TTL, 256, 600), (80, SECOND, 64, 150)]
    {
        let (_store, locker) =
            Limited::connect(Shape { commit: MS(latency), declared, ..DISTANT }).await;
        let locker = locker.with_options(LockOptions::new().ttl(ttl));
        let _guards = take(&locker, "held", count, declared).await;
        assert_keeps_granting(&locker, 2 * ttl).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn one_stall_delays_no_later_grant() {
    for start in (0..7_000).step_by(700) {
        let (store, locker) = Limited::connect(SERIAL).await;
        let _guards = take(&locker, "held", 150, 8).await;
        sleep(MS(start)).await;
        store.disk().stalled_until = Instant::now() + SECS(2);
        sleep(SECS(2)).await;
        assert_keeps_granting(&locker, SECS(4)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_interval_delays_no_grant() {
    for every in [MS(100), SECS(9)] {
        let (_store, locker) = Limited::connect(SERIAL).await;
        let locker = locker.with_options(LockOptions::new().renew_every(every));
        let _guards = take(&locker, "held", 50, 8).await;
        assert_keeps_granting(&locker, 2 * TTL).await;
    }
}

#[tokio::test(start_paused = true)]
async fn locks_that_end_before_their_renewal_are_not_refused() {
    let (_store, locker) = Limited::connect(DISTANT).await;
    let often = locker.with_options(LockOptions::new().renew_every(SECOND));
    let _renewed = often.acquire("held").await.unwrap();
    let work = async |task| {
        for round in 0..5 {
            let guard = locker.try_acquire(&format!("{task}-{round}")).await.unwrap();
            sleep(SECS(3)).await;
            guard.release().await.unwrap();
        }
    };
    join_all((0..95).map(work)).await;
}

#[tokio::test(start_paused = true)]
async fn partial_sets_do_not_wait_for_each_other() {
    let (_store, locker) = Limited::connect(SERIAL).await;
    let work = async |set| {
        let names = (0..64).map(|index| format!("{set}-{index}"));
        drop(locker.acquire_all(names).await.unwrap());
    };
    join_all((0..10).map(work)).await;
}

#[tokio::test(start_paused = true)]
async fn every_recipe_names_the_load() {
    let (_store, locker, _guards) = full_client().await;
    let locker = locker.with_options(LockOptions::new().wait_timeout(SECOND));
    assert_names_the_load(&locker.acquire_all(["x", "y"]).await.unwrap_err());
    assert_names_the_load(&locker.acquire_shared("x").await.unwrap_err());
    assert_names_the_load(&locker.acquire_fenced("x").await.unwrap_err());
    assert_names_the_load(&locker.try_permit("x", 2).await.unwrap_err());
    assert_names_the_load(&locker.permit("x", 2).await.unwrap_err());
}

#[tokio::test(start_paused = true)]
async fn refused_burst_writes_nothing() {
    let (store, locker) = Limited::connect(SERIAL).await;
    let guards = take_all(&locker, "x", 1_000, MS(0)).await;
    let slots = &store.model.state().slots;
    assert_eq!(slots.keys().filter(|key| key.contains("/lock/")).count(), guards.len());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn limit_follows_the_speed_of_the_store() {
    let (store, locker) = Limited::connect(SERIAL).await;
    let _guards = take(&locker, "held", 200, 8).await;
    store.disk().shape.commit *= 2;
    sleep(MINUTE).await;
    assert_names_the_load(&locker.try_acquire("x").await.unwrap_err());

    store.disk().shape = SERIAL;
    sleep(SECS(5)).await;
    assert_keeps_granting(&locker, TTL).await;
}
