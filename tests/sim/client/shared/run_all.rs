//! `run_all` behaves like `run`.

use std::{assert_matches, cell::RefCell, future::pending};

use futures::FutureExt;
use quorumlock::{AcquireError, AllGuard, FencedGuard, LockOptions, RunError};
use tokio::time::{advance, sleep, timeout};

use crate::{
    fixture::{
        DEFAULT_TTL, backends, delete, new_cluster, one_client, process, set_round_trip, succeed,
        timed,
    },
    support::timing::{MS, SECOND},
};

type Locks = AllGuard<FencedGuard>;

const NAMES: [&str; 2] = ["b", "a"];

#[tokio::test(start_paused = true)]
async fn closure_holds_every_lock_until_it_returns() {
    for locker in backends().await {
        let work = async |locks: &Locks| {
            sleep(2 * DEFAULT_TTL).await;
            for name in NAMES {
                assert_eq!(locker.try_run(name, succeed).await, Ok(None));
            }
            Ok::<_, RunError>((locks.token("a"), locks.guards()[1].lost_token()))
        };
        let (token, lost) = locker.run_all(NAMES, work).await.unwrap();
        assert!(!lost.is_cancelled());
        assert_eq!(locker.try_run("b", succeed).await, Ok(Some(7)));
        assert!(locker.try_acquire_fenced("a").await.unwrap().token() > token.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn errors_of_the_acquisition_and_of_the_closure_are_returned() {
    for locker in backends().await {
        let never = async |_: &Locks| -> Result<(), RunError> { panic!("the work has started") };
        let empty = locker.run_all([""; 0], never).await;
        assert_matches!(empty, Err(RunError::Acquire(AcquireError::Options(_))));

        let held = locker.acquire("b").await.unwrap();
        assert!(locker.run_all(NAMES, never).await.unwrap_err().is_contended());
        held.release().await.unwrap();

        let fails = async |_: &Locks| Err::<(), _>(anyhow::anyhow!("cause"));
        assert_eq!(locker.run_all(NAMES, fails).await.unwrap_err().to_string(), "cause");
        drop(locker.try_acquire_all(NAMES).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_loss_of_one_lock_is_reported() {
    let (cluster, locker) = one_client(3).await;
    for case in ["cancelled", "revealed by the release", "blocked"] {
        let work = async |_: &Locks| {
            sleep(SECOND).await;
            match case {
                "blocked" => drop(advance(2 * DEFAULT_TTL).now_or_never()),
                _ => delete(&cluster, case),
            }
            if case == "cancelled" {
                pending::<()>().await;
            }
            Ok::<(), RunError>(())
        };
        assert_eq!(locker.run_all(["a", case], work).await, Err(RunError::Lost), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_call_signals_its_tasks_and_releases_the_locks() {
    for locker in backends().await {
        let tokens = RefCell::new(Vec::new());
        let work = async |locks: &Locks| {
            tokens.replace(locks.guards().iter().map(|guard| guard.lost_token()).collect());
            pending::<Result<(), RunError>>().await
        };
        timeout(SECOND, locker.run_all(NAMES, work)).await.unwrap_err();
        assert_matches!(&tokens.take()[..], [a, b] if a.is_cancelled() && b.is_cancelled());
        drop(timeout(SECOND, locker.acquire_all(NAMES)).await.unwrap().unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_cancels_the_closure_and_names_its_locks() {
    for locker in backends().await {
        let work = async |_: &Locks| pending::<Result<(), RunError>>().await;
        let (result, drained) =
            tokio::join!(locker.run_all(NAMES, work), sleep(SECOND).then(|()| locker.shutdown()));
        assert_eq!(result, Err(RunError::Lost));
        assert_eq!(drained.cancelled, ["a", "b"]);
    }
}

#[tokio::test(start_paused = true)]
async fn nested_calls_fail_at_once() {
    for locker in backends().await {
        let inner_run = async |_: &Locks| locker.run("b", succeed).await;
        let inner_run_all = async |_: &FencedGuard| locker.run_all(NAMES, async |_| Ok(7)).await;
        for (result, took) in [
            timed(locker.run_all(NAMES, inner_run)).await,
            timed(locker.run("b", inner_run_all)).await,
        ] {
            let error: RunError = result.unwrap_err();
            assert!(error.is_contended() && !error.is_retryable(), "{error}");
            assert!(took < SECOND, "{took:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn release_in_background_saves_a_round_trip() {
    let cluster = new_cluster(3);
    let (client, locker) = process(&cluster).await;
    set_round_trip(&cluster, &client, 20);
    let work = async |_: &Locks| Ok::<_, RunError>(tokio::time::Instant::now());

    assert!(locker.run_all(NAMES, work).await.unwrap().elapsed() >= MS(20));
    let locker = locker.with_options(LockOptions::new().release_in_background(true));
    assert!(locker.run_all(NAMES, work).await.unwrap().elapsed().is_zero());
}
