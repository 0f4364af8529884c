//! When `cancellation_token` and `lost_token` are cancelled.

use std::{
    cell::RefCell,
    future::{Ready, pending, ready},
    panic::AssertUnwindSafe,
    pin::pin,
};

use futures::{FutureExt, future::LocalBoxFuture};
use quorumlock::{FencedGuard, LockGuard, LockOptions, Locker, RunError, Schedule};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    fixture::backends,
    support::{
        futures::give_up_after,
        timing::{HOUR, MINUTE, SECOND},
    },
};

/// The tokens that a closure has given to its tasks.
#[derive(Default)]
struct Tokens(RefCell<Option<[CancellationToken; 2]>>);

impl Tokens {
    fn take_from(&self, guard: &LockGuard) {
        self.0.replace(Some([guard.cancellation_token(), guard.lost_token()]));
    }

    /// Whether `cancellation_token` and `lost_token` are cancelled.
    fn cancelled(&self) -> [bool; 2] {
        self.0.borrow().clone().expect("the closure ran").map(|token| token.is_cancelled())
    }
}

#[derive(Clone, Copy)]
enum Ending {
    Hangs,
    Panics,
    Returns,
}

const OWNERS: [&str; 6] = ["run", "try_run", "once", "once_per", "lead_with", "schedule"];

/// Calls `method` on the lock of the same name.
fn call<'a>(
    locker: &'a Locker,
    method: &'a str,
    ending: Ending,
    tokens: &'a Tokens,
) -> LocalBoxFuture<'a, ()> {
    let work = async move |guard: &LockGuard| {
        tokens.take_from(guard);
        match ending {
            Ending::Hangs => pending().await,
            Ending::Panics => panic!("the closure failed"),
            Ending::Returns => Ok::<(), RunError>(()),
        }
    };
    match method {
        "run" => locker.run(method, async move |g| work(g).await).map(drop).boxed_local(),
        "try_run" => locker.try_run(method, async move |g| work(g).await).map(drop).boxed_local(),
        "once" => locker.once(method, HOUR, async move |g| work(g).await).map(drop).boxed_local(),
        "once_per" => {
            locker.once_per(method, HOUR, async move |g| work(g).await).map(drop).boxed_local()
        }
        "lead_with" => {
            locker.lead_with(method, async move |g| work(g).await).map(drop).boxed_local()
        }
        _ => {
            let job = async move |g: &FencedGuard, _| work(g).await;
            locker.schedule(method, Schedule::every(SECOND * 20), job).map(drop).boxed_local()
        }
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_method_cancels_both_tokens() {
    for locker in backends().await {
        for method in OWNERS {
            let tokens = Tokens::default();
            let mut running = call(&locker, method, Ending::Hangs, &tokens);
            timeout(MINUTE, &mut running).await.unwrap_err();
            assert_eq!(tokens.cancelled(), [false, false], "{method}");
            drop(running);
            assert_eq!(tokens.cancelled(), [true, true], "{method}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn panic_in_a_closure_cancels_both_tokens() {
    for locker in backends().await {
        for method in OWNERS {
            let tokens = Tokens::default();
            let running = call(&locker, method, Ending::Panics, &tokens);
            let mut running = AssertUnwindSafe(running).catch_unwind();
            // Only a schedule continues after the panic.
            let ended = timeout(MINUTE, &mut running).await;
            assert_eq!(matches!(ended, Ok(Err(_))), method != "schedule", "{method}");
            assert_eq!(tokens.cancelled(), [true, true], "{method}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn panic_before_the_closures_future_exists_cancels_both_tokens() {
    let [locker, _] = backends().await;
    let tokens = Tokens::default();
    let body = |guard: &FencedGuard| -> Ready<Result<(), RunError>> {
        tokens.take_from(guard);
        panic!("the closure failed")
    };
    AssertUnwindSafe(locker.run("r", body)).catch_unwind().await.unwrap_err();
    assert_eq!(tokens.cancelled(), [true, true]);
}

#[tokio::test(start_paused = true)]
async fn closure_that_returns_leaves_the_lost_token() {
    for locker in backends().await {
        for method in OWNERS {
            let tokens = Tokens::default();
            timeout(MINUTE, call(&locker, method, Ending::Returns, &tokens)).await.ok();
            assert_eq!(tokens.cancelled(), [true, false], "{method}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn drain_timeout_cancels_both_tokens() {
    for locker in backends().await {
        let tokens = Tokens::default();
        let job = async |guard: &FencedGuard, _| {
            tokens.take_from(guard);
            pending::<Result<(), RunError>>().await
        };
        locker.schedule_until("j", Schedule::every(SECOND), sleep(MINUTE), job).await.unwrap();
        assert_eq!(tokens.cancelled(), [true, true]);
    }
}

#[tokio::test(start_paused = true)]
async fn run_of_a_guard_affects_no_token() {
    let [locker, _] = backends().await;
    let (guard, tokens) = (locker.acquire("r").await.unwrap(), Tokens::default());
    tokens.take_from(&guard);
    timeout(MINUTE, guard.run(pending::<()>())).await.unwrap_err();
    assert!(tokens.cancelled() == [false, false] && !guard.is_lost());
    drop(guard);
    assert_eq!(tokens.cancelled(), [true, false]);

    // The return of the inner work is not the return of the closure.
    let nested = locker.run("r", async |guard| {
        tokens.take_from(guard);
        guard.run(ready(())).await?;
        pending::<Result<(), RunError>>().await
    });
    timeout(MINUTE, nested).await.unwrap_err();
    assert_eq!(tokens.cancelled(), [true, true]);
}

#[tokio::test(start_paused = true)]
async fn end_of_any_guard_cancels_only_the_cancellation_token() {
    for locker in backends().await {
        for ending in ["drop", "release", "detach"] {
            let guards = [
                locker.acquire(ending).await.unwrap(),
                locker.acquire_fenced(&format!("fenced {ending}")).await.unwrap().into(),
                locker.permit(ending, 2).await.unwrap(),
                locker.acquire_shared(&format!("read {ending}")).await.unwrap(),
            ];
            for guard in guards {
                let (tokens, name) = (Tokens::default(), guard.resource().to_owned());
                guard.cancellation_token().cancel();
                tokens.take_from(&guard);
                assert_eq!(tokens.cancelled(), [false, false], "{name}");
                let mut end = pin!(async {
                    match ending {
                        "drop" => drop(guard),
                        "release" => guard.release().await.unwrap(),
                        // A reader cannot be detached, but its guard ends too.
                        _ => assert_eq!(
                            guard.detach(SECOND).await.is_err(),
                            name.starts_with("read")
                        ),
                    }
                });
                let is_done = give_up_after(1, end.as_mut()).await.is_some();
                assert_eq!(tokens.cancelled(), [true, false], "{name}");
                if !is_done {
                    end.await;
                }
                assert_eq!(tokens.cancelled(), [true, false], "{name}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn loss_and_shutdown_cancel_early_and_late_tokens() {
    for locker in backends().await {
        let brief = locker.with_options(LockOptions::new().max_hold(SECOND));
        let guards = [brief.acquire("a").await.unwrap(), locker.acquire("b").await.unwrap()];
        let late = brief.acquire("c").await.unwrap();
        let tokens = guards.each_ref().map(LockGuard::cancellation_token);
        sleep(2 * SECOND).await;
        assert!(tokens[0].is_cancelled() && !tokens[1].is_cancelled());
        assert!(late.cancellation_token().is_cancelled());
        locker.shutdown().await;
        assert!(tokens[1].is_cancelled());
    }
}

#[tokio::test(start_paused = true)]
async fn token_of_a_set_follows_each_of_its_locks() {
    for locker in backends().await {
        for (lost, is_late) in [("a", false), ("b", false), ("b", true)] {
            let all = locker.acquire_all(["a", "b"]).await.unwrap();
            let early = (!is_late).then(|| {
                all.cancellation_token().cancel();
                all.cancellation_token()
            });
            assert!(!early.as_ref().is_some_and(CancellationToken::is_cancelled));
            let holder = locker.holder(lost).await.unwrap().unwrap();
            locker.force_release(lost, &holder).await.unwrap();
            sleep(MINUTE).await;
            assert!(early.unwrap_or_else(|| all.cancellation_token()).is_cancelled(), "{lost}");
        }
        let all = locker.acquire_all_fenced(["a", "b"]).await.unwrap();
        let token = all.cancellation_token();
        all.release().await.unwrap();
        assert!(token.is_cancelled());
        let token = locker.acquire_all(["a", "b"]).await.unwrap().cancellation_token();
        assert!(token.is_cancelled());
    }
}
