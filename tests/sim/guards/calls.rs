//! `try_run`, the fencing tokens of jobs, errors and builder options.

use std::{
    fmt::{Debug, Display},
    future::pending,
};

use quorumlock::{
    FencedGuard, FencingToken, LockGuard, LockOptions, Locker, Once, OnceError, RunError,
    sim::SimCluster, store::MemoryStore,
};
use tokio::time::{Instant, sleep};

use super::{AnyError, backends, client};
use crate::support::timing::{HOUR, SECOND};

async fn succeed(_: &FencedGuard) -> Result<u32, RunError> {
    Ok(7)
}

async fn report_token(guard: &mut LockGuard) -> Result<Option<FencingToken>, RunError> {
    Ok(guard.fencing_token())
}

#[tokio::test(start_paused = true)]
async fn try_run_skips_only_a_held_lock() {
    for locker in backends().await {
        let (guard, started) = (locker.acquire("r").await.unwrap(), Instant::now());
        assert_eq!(locker.try_run("r", succeed).await, Ok(None));
        assert!(started.elapsed() < SECOND);
        guard.release().await.unwrap();
        assert_eq!(locker.try_run("r", succeed).await, Ok(Some(7)));
        assert!(matches!(locker.try_run("", succeed).await, Err(RunError::Acquire(_))));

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
    let cluster = SimCluster::new(1);
    let locker = Locker::builder().sim(&cluster).connect().await.unwrap();
    cluster.crash(0);
    cluster.restart(0);
    sleep(SECOND).await;
    let impatient = locker.with_options(LockOptions::new().wait_timeout(SECOND));
    let error = impatient.try_run("r", succeed).await.unwrap_err();
    assert!(matches!(&error, RunError::Acquire(error) if error.is_no_quorum()), "{error}");
    assert!(!error.is_contended() && !error.is_lost());
    assert_eq!(locker.try_run("r", succeed).await, Ok(Some(7)));
}

#[tokio::test(start_paused = true)]
async fn jobs_have_a_fencing_token() {
    for locker in backends().await {
        assert_eq!(locker.acquire("plain").await.unwrap().fencing_token(), None);
        for is_periodic in [false, true] {
            let name = format!("job {is_periodic}");
            let guard = locker.acquire_fenced(&name).await.unwrap();
            let (before, guard) = (guard.token(), LockGuard::from(guard));
            assert_eq!(guard.fencing_token(), Some(before));
            guard.release().await.unwrap();
            let result = if is_periodic {
                locker.once_per(&name, HOUR, report_token).await
            } else {
                locker.once(&name, HOUR, report_token).await
            };
            let Ok(Once::Ran(Some(token))) = result else { panic!("{result:?}") };
            let after = locker.acquire_fenced(&name).await.unwrap().token();
            assert!(before < token && token < after);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn job_runs_without_a_token_if_the_counter_is_invalid() {
    for (nodes, value) in [(1, "text"), (3, "9007199254740991")] {
        let cluster = SimCluster::new(nodes);
        let locker = client(&cluster).await;
        (0..nodes)
            .for_each(|node| cluster.set_key(node, "quorumlock:fence:job", Some(value), None));
        assert_eq!(locker.once("job", HOUR, report_token).await, Ok(Once::Ran(None)));
        assert_eq!(locker.once("job", HOUR, report_token).await, Ok(Once::AlreadyRan));
    }
}

#[tokio::test(start_paused = true)]
async fn job_keeps_its_token_through_an_outage() {
    for seconds in 2..8 {
        let cluster = SimCluster::new(1);
        let locker = client(&cluster).await;
        cluster.freeze(0);
        let (result, ()) = tokio::join!(locker.once("job", HOUR, report_token), async {
            sleep(seconds * SECOND).await;
            cluster.thaw(0);
        });
        assert!(matches!(result, Ok(Once::Ran(Some(_)))), "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn debug_output_of_errors_is_their_message() {
    #[track_caller]
    fn check(error: impl Debug + Display) {
        assert_eq!(format!("{error:?}"), error.to_string());
    }
    let locker = Locker::open("memory://").await.unwrap();
    let mut guard = locker.acquire("r").await.unwrap();
    check(locker.try_acquire("r").await.unwrap_err());
    check(locker.run("r", succeed).await.unwrap_err());
    check(locker.once("", HOUR, report_token).await.unwrap_err());
    check(locker.campaign("").unwrap_err());
    check(locker.pause_job("unknown").await.unwrap_err());
    check(Locker::open("memory://name").await.unwrap_err());
    check("text".parse::<quorumlock::Ticket>().unwrap_err());
    locker.shutdown().await;
    check(guard.extend(SECOND).await.unwrap_err());
    check(guard.release().await.unwrap_err());
    // The job's error need not implement `Display`.
    assert_eq!(format!("{:?}", OnceError::<(), _>::Body([7])), "the job failed: [7]");
}

#[tokio::test(start_paused = true)]
async fn wait_timeout_has_two_names() {
    let builder = || Locker::builder().urls("memory://");
    for builder in [builder().wait_timeout(HOUR / 60), builder().wait(HOUR / 60)] {
        let locker = builder.connect().await.unwrap();
        let (_guard, started) = (locker.acquire("r").await.unwrap(), Instant::now());
        let error = locker.run("r", succeed).await.unwrap_err();
        assert!(error.is_contended() && !error.is_lost());
        assert_eq!(started.elapsed().as_secs(), 60);
    }
}

#[tokio::test(start_paused = true)]
async fn options_for_data_loss_have_no_effect_in_memory() {
    for builder in
        [Locker::builder().urls("memory://"), Locker::builder().store(MemoryStore::new())]
    {
        let locker = builder.existing_fleet().trust_durability().allow_eviction().connect().await;
        locker.unwrap().try_acquire("r").await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn try_run_does_not_wait_for_a_holder_after_an_outage() {
    let cluster = SimCluster::new(1);
    let (holder, locker) = (client(&cluster).await, client(&cluster).await);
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
        let (cluster, mut lockers) = (SimCluster::with_seed(nodes, seed), Vec::new());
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
