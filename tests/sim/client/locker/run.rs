//! `run` and `try_run` under contention, outages and losses.

use std::{assert_matches, error::Error, future::pending};

use futures::FutureExt;
use quorumlock::{FencedGuard, LockOptions, Locker, RunError};
use tokio::time::{Instant, advance, sleep, timeout};

use crate::{
    fixture::{
        DEFAULT_TTL, backends, connect, delete, new_cluster, one_client, seeded_cluster, succeed,
    },
    support::timing::SECOND,
};

/// Advances the clock without yielding, as blocking code does.
fn block_beyond_the_ttl() {
    advance(2 * DEFAULT_TTL).now_or_never();
}

type AnyError = Box<dyn Error + Send + Sync>;

#[tokio::test(start_paused = true)]
async fn run_succeeds_without_a_confirmed_release() {
    let (cluster, locker) = one_client(3).await;
    let stall = async |_: &FencedGuard| {
        (0..3).for_each(|node| cluster.freeze(node));
        Ok::<u32, RunError>(7)
    };
    assert_eq!(locker.run("a", stall).await, Ok(7));
    (0..3).for_each(|node| cluster.thaw(node));
    drop(timeout(SECOND, locker.acquire("a")).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn run_reports_every_kind_of_loss() {
    let (cluster, locker) = one_client(3).await;
    for case in ["cancelled", "revealed by the release", "blocked"] {
        let body = async |_: &FencedGuard| {
            sleep(SECOND).await;
            delete(&cluster, case);
            match case {
                "cancelled" => sleep(100 * DEFAULT_TTL).await,
                "blocked" => block_beyond_the_ttl(),
                _ => {}
            }
            assert_ne!(case, "cancelled");
            Ok::<(), RunError>(())
        };
        assert_eq!(locker.run(case, body).await, Err(RunError::Lost), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn guards_report_a_loss_during_their_work() {
    let (cluster, locker) = one_client(3).await;
    let all = locker.acquire_all(["a", "b"]).await.unwrap();
    assert_eq!(all.run(sleep(2 * DEFAULT_TTL)).await, Ok(()));
    delete(&cluster, "b");
    assert_eq!(timeout(DEFAULT_TTL, all.run(pending::<()>())).await, Ok(Err(RunError::Lost)));
    let must_not_start = async { panic!("the work ran without the lock") };
    assert_eq!(all.guards()[1].run(must_not_start).await, Err::<(), _>(RunError::Lost));
    assert_eq!(all.guards()[0].run(async { block_beyond_the_ttl() }).await, Err(RunError::Lost));
    let all = locker.acquire_all(["c"]).await.unwrap();
    assert_eq!(all.run(async { block_beyond_the_ttl() }).await, Err(RunError::Lost));
}

#[tokio::test(start_paused = true)]
async fn try_run_skips_only_a_held_lock() {
    for locker in backends().await {
        let (guard, started) = (locker.acquire("r").await.unwrap(), Instant::now());
        assert_eq!(locker.try_run("r", succeed).await, Ok(None));
        assert!(started.elapsed() < SECOND);
        guard.release().await.unwrap();
        assert_eq!(locker.try_run("r", succeed).await, Ok(Some(7)));
        assert_matches!(locker.try_run("", succeed).await, Err(RunError::Acquire(_)));

        let spawned = tokio::spawn(async move {
            let text = "failed".to_owned();
            let failed = locker.try_run("r", async |_| Err::<(), AnyError>(text.as_str().into()));
            assert_eq!(failed.await.unwrap_err().to_string(), text);
            let brief = locker.with_options(LockOptions::new().max_hold(SECOND));
            brief.try_run("r", async |_| pending::<Result<(), RunError>>().await).await
        });
        let error = spawned.await.unwrap().unwrap_err();
        assert!(error.is_lost() && !error.is_contended());
    }
}

#[tokio::test(start_paused = true)]
async fn try_run_retries_an_outage_until_its_timeout() {
    let cluster = new_cluster(1);
    let locker = Locker::builder().sim(&cluster).connect().await.unwrap();
    cluster.crash(0);
    cluster.restart(0);
    sleep(SECOND).await;
    let impatient = locker.with_options(LockOptions::new().wait_timeout(SECOND));
    let error = impatient.try_run("r", succeed).await.unwrap_err();
    assert_matches!(&error, RunError::Acquire(error) if error.is_no_quorum(), "{error}");
    assert!(!error.is_contended() && !error.is_lost());
    assert_eq!(locker.try_run("r", succeed).await, Ok(Some(7)));
}

#[tokio::test(start_paused = true)]
async fn try_run_does_not_wait_for_a_holder_after_an_outage() {
    let cluster = new_cluster(1);
    let (holder, locker) = (connect(&cluster).await, connect(&cluster).await);
    let guard = holder.acquire("r").await.unwrap();
    cluster.freeze(0);
    let (result, ()) = tokio::join!(locker.try_run("r", succeed), async {
        sleep(SECOND * 6 / 5).await;
        cluster.thaw(0);
        sleep(SECOND * 3 / 2).await;
        guard.release().await.unwrap();
    });
    assert_eq!(result, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn one_of_three_simultaneous_try_runs_does_the_work() {
    for (nodes, seed) in [3, 5].into_iter().flat_map(|nodes| (0..8).map(move |seed| (nodes, seed)))
    {
        let (cluster, mut lockers) = (seeded_cluster(nodes, seed), Vec::new());
        for _ in 0..3 {
            let process = cluster.client();
            (0..nodes).for_each(|node| {
                process.set_link(node, quorumlock::sim::LinkFaults::latency(1, 5));
            });
            lockers
                .push(Locker::builder().sim_client(&process).new_fleet().connect().await.unwrap());
        }
        let work = async |_: &FencedGuard| {
            sleep(SECOND / 10).await;
            Ok::<_, RunError>(())
        };
        let calls =
            futures::future::join_all(lockers.iter().map(|locker| locker.try_run("r", work)));
        let runs = calls.await.into_iter().filter_map(Result::unwrap).count();
        assert_eq!(runs, 1, "{nodes} nodes, seed {seed}");
    }
}
