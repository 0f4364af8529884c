//! No call hands out an expired guard, at whichever await its process is paused.

use std::{cell::Cell, future::ready, time::Duration};

use quorumlock::{LockGuard, Locker, OnceError, RunError};
use tokio::time::sleep;

use crate::{
    fixture::{left_behind, new_cluster, process},
    support::timing::{HOUR, MS},
};

/// Outlasts the TTL, but not the wait timeout.
const PAUSE: Duration = Duration::from_secs(12);

/// Runs `call` once for each millisecond of its duration, and pauses its process at that time.
async fn with_each_pause<T>(call: impl AsyncFn(&Locker) -> T) -> Vec<T> {
    let mut results = Vec::new();
    loop {
        let cluster = new_cluster(3);
        let (client, locker) = process(&cluster).await;
        let is_finished = Cell::new(false);
        let pause = async {
            sleep(MS(u64::try_from(results.len()).unwrap())).await;
            let was_running = !is_finished.get();
            client.pause();
            sleep(PAUSE).await;
            client.resume();
            was_running
        };
        let run = async {
            let result = client.run(Box::pin(call(&locker))).await.unwrap();
            is_finished.set(true);
            result
        };
        let (was_running, result) = tokio::join!(pause, run);
        sleep(PAUSE).await;
        assert_eq!(left_behind(&cluster), [""; 0]);
        if !was_running {
            assert!(results.len() > 1, "the call was never paused in flight");
            return results;
        }
        results.push(result);
    }
}

fn assert_valid(guard: &LockGuard) {
    assert!(!guard.is_lost(), "{guard:?} has expired");
}

#[tokio::test(start_paused = true)]
async fn paused_reader_starts_over() {
    with_each_pause(async |locker| assert_valid(&locker.acquire_shared("r").await.unwrap())).await;
}

#[tokio::test(start_paused = true)]
async fn other_paused_acquisitions_return_valid_guards() {
    with_each_pause(async |locker| assert_valid(&locker.acquire_fenced("r").await.unwrap())).await;
    with_each_pause(async |locker| assert_valid(&locker.permit("r", 2).await.unwrap())).await;
    with_each_pause(async |locker| {
        locker.acquire_all(["a", "b"]).await.unwrap().guards().iter().for_each(assert_valid);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn paused_resumption_returns_a_valid_guard() {
    let resumed = with_each_pause(async |locker| {
        let ticket = locker.acquire("r").await.unwrap().detach(HOUR).await.ok()?;
        locker.resume(&ticket).await.ok().map(|guard| assert_valid(&guard))
    })
    .await;
    // A pause may fail either call.
    assert!(resumed.iter().flatten().count() > 1, "{resumed:?}");
}

#[tokio::test(start_paused = true)]
async fn paused_call_never_starts_a_closure_under_an_expired_lock() {
    // Unlike an async closure, this one runs when it is called, not when it is polled.
    let job = |guard: &mut LockGuard| {
        assert_valid(guard);
        ready(Ok::<_, RunError>(()))
    };
    let once = with_each_pause(async |locker| locker.once("job", HOUR, job).await).await;
    let per = with_each_pause(async |locker| locker.once_per("job", HOUR, job).await).await;
    assert!(once.contains(&Err(OnceError::Lost)) && per.contains(&Err(OnceError::Lost)));
}
