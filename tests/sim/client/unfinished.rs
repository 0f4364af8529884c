//! Work that returns after a loss, or panics, has not succeeded.

use std::{
    assert_matches,
    cell::{Cell, RefCell},
    future::Ready,
    time::SystemTime,
};

use futures::FutureExt;
use quorumlock::{
    AcquireError, FencedGuard, JobOutcome, LeadError, LockGuard, Locker, Once, OnceError, Schedule,
};
use tokio::time::{advance, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    fixture::{DEFAULT_TTL, backends, succeed},
    logs::Logs,
    support::timing::{HOUR, MINUTE, SECOND},
};

/// Blocking work that notices the loss of its lock, and returns halfway.
fn block_until_lost(guard: &LockGuard) {
    advance(2 * DEFAULT_TTL).now_or_never();
    assert!(guard.is_lost());
}

/// Runs an hourly job on `locker` until all attempts at its first occurrence have ended.
async fn first_occurrence(
    locker: &Locker,
    job: impl AsyncFnOnce(&FencedGuard, SystemTime) -> Result<(), &'static str> + Clone,
) {
    let has_run = async {
        while locker.job("job").await.unwrap().is_none_or(|job| job.last_run.is_none()) {
            sleep(MINUTE).await;
        }
        sleep(13 * MINUTE).await;
    };
    tokio::select! {
        result = locker.schedule("job", Schedule::every(HOUR), job) => panic!("{result:?}"),
        () = has_run => {}
    }
}

#[tokio::test(start_paused = true)]
async fn one_off_job_that_returns_late_is_lost_and_runs_again() {
    for locker in backends().await {
        let late = |result: Result<(), &'static str>| {
            async move |guard: &mut LockGuard| {
                block_until_lost(guard);
                result
            }
        };
        assert_eq!(locker.once("job", HOUR, late(Ok(()))).await, Err(OnceError::Lost));
        sleep(SECOND).await;
        assert_eq!(locker.once_per("job", HOUR, late(Ok(()))).await, Err(OnceError::Lost));
        sleep(SECOND).await;
        assert_eq!(
            locker.once("job", HOUR, late(Err("cause"))).await,
            Err(OnceError::Body("cause"))
        );
        sleep(SECOND).await;
        assert_eq!(locker.once("job", HOUR, async |_| Ok::<_, ()>(7)).await, Ok(Once::Ran(7)));
    }
}

#[tokio::test(start_paused = true)]
#[deny(unfulfilled_lint_expectations)]
async fn ignored_outcome_of_once_is_a_warning() {
    let [locker, _] = backends().await;
    #[expect(unused_must_use, reason = "this test does not compile without the warning")]
    locker.once("job", HOUR, async |_| Ok::<_, ()>(())).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn scheduled_job_that_returns_late_is_retried_and_its_error_is_logged() {
    for late_result in [Ok(()), Err("the late cause")] {
        for locker in backends().await {
            let logs = Logs::default();
            let _capture = logs.capture_warnings();
            let starts = RefCell::new(Vec::new());
            first_occurrence(&locker, async |guard, at| {
                starts.borrow_mut().push(at);
                if starts.borrow().len() > 1 {
                    return Ok(());
                }
                block_until_lost(guard);
                late_result
            })
            .await;

            let starts = starts.take();
            assert_matches!(starts[..], [first, retry] if first == retry, "{starts:?}");
            let is_logged = logs.take().iter().any(|line| line.contains("the late cause"));
            assert_eq!(is_logged, late_result.is_err());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn panic_of_a_scheduled_job_is_a_failed_attempt() {
    for locker in backends().await {
        let attempts = Cell::new(0);
        let spawned_task = RefCell::new(None);
        first_occurrence(&locker, async |guard, _| {
            attempts.set(attempts.get() + 1);
            spawned_task.replace(Some(guard.lost_token()));
            sleep(SECOND).await;
            panic!("attempt {}", attempts.get())
        })
        .await;

        let status = locker.job("job").await.unwrap().unwrap();
        assert_eq!(status.last_error.as_deref(), Some("panicked: attempt 3"));
        assert_eq!(status.last_run.unwrap().outcome, JobOutcome::Failed);
        assert!(spawned_task.take().unwrap().is_cancelled());
    }
}

#[tokio::test(start_paused = true)]
async fn scheduled_job_can_panic_before_it_returns_a_future() {
    let [locker, _] = backends().await;
    first_occurrence(&locker, |_: &FencedGuard, _| -> Ready<_> { panic!("at once") }).await;
    let status = locker.job("job").await.unwrap().unwrap();
    assert_eq!(status.last_error.as_deref(), Some("panicked: at once"));
}

#[tokio::test(start_paused = true)]
async fn leader_that_returns_late_is_a_candidate_again() {
    for locker in backends().await {
        let logs = Logs::default();
        let _capture = logs.capture_warnings();
        let terms = Cell::new(0);
        let term = async |guard: &FencedGuard| {
            terms.set(terms.get() + 1);
            if terms.get() % 2 == 1 {
                block_until_lost(guard);
            }
            terms.get()
        };

        assert_eq!(locker.lead_with("leader", term).await, Ok(2));
        assert_eq!(locker.lead_until("leader", SECOND, sleep(HOUR), term).await, Ok(Some(4)));
        assert_eq!(logs.take().iter().filter(|line| line.contains("discarded")).count(), 2);

        let stop = CancellationToken::new();
        let stopped_term = async |guard: &FencedGuard| {
            stop.cancel();
            block_until_lost(guard);
        };
        let ended = locker.lead_until("leader", HOUR, stop.cancelled(), stopped_term).await;
        assert_eq!(ended, Ok(None));
        assert_eq!(timeout(MINUTE, locker.run("leader", succeed)).await, Ok(Ok(7)));
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_returns_after_a_shutdown_gets_its_error() {
    for locker in backends().await {
        let term = async |guard: &FencedGuard| {
            locker.shutdown().now_or_never();
            assert!(guard.is_lost());
        };
        let result = locker.lead_with("leader", term).await;
        assert_eq!(result, Err(LeadError::Acquire(AcquireError::ShutDown)));
    }
}
