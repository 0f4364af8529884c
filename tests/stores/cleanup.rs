//! Background releases, sweeps and shutdown.

use std::assert_matches;

use futures::future::join_all;
use quorumlock::{LockOptions, Once, RunError, sim::SimCluster};
use rand::{SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    model::{Fault, Model},
    support::{
        own_releases::assert_backlog_refuses_no_call,
        timing::{HOUR, MINUTE, MS, SECOND, SECS},
    },
};

#[tokio::test(start_paused = true)]
async fn shutdown_reports_an_unanswered_release() {
    let model = Model::default();
    let [a] = model.clients().await;
    let guard = a.acquire("x").await.unwrap();
    model.state().is_down = true;
    let started = Instant::now();
    assert_eq!(a.shutdown().await.unanswered.len(), 1);
    assert!(guard.is_lost() && started.elapsed() < SECS(3));
    let calls = model.state().calls;
    sleep(MINUTE).await;
    assert_eq!(model.state().calls, calls, "the client kept calling the store");
}

#[tokio::test(start_paused = true)]
async fn queued_acquisition_writes_nothing_after_a_shutdown() {
    let model = Model::default();
    let [a] = model.clients().await;
    model.state().failing = Some(("/lock/", Fault::SlowRequest(MS(200))));
    // One more than the client runs at once.
    let names: Vec<String> = (0..9).map(|index| index.to_string()).collect();
    let mut unpolled = Box::pin(join_all(names.iter().map(|name| a.acquire(name))));
    assert!(timeout(MS(50), &mut unpolled).await.is_err());
    a.shutdown().await;
    sleep(SECOND).await;
    assert_eq!(names.iter().find(|name| model.holder(name).is_some()), None);
}

#[tokio::test(start_paused = true)]
async fn clients_share_the_sweep_and_leave_only_its_record() {
    let model = Model::default();
    let clients: [_; 5] = model.clients().await;
    for index in 0..100 {
        drop(clients[index % 5].acquire(&format!("name-{index}")).await.unwrap());
    }
    sleep(3 * MINUTE + SECOND).await;
    assert_eq!(model.state().slots.keys().cloned().collect::<Vec<_>>(), ["quorumlock:/sweep/"]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn sweep_keeps_up_on_a_slow_and_unreliable_store() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let locker = model.slower_by(MS(50)).builder_in(&cluster.client()).connect().await.unwrap();
    model.state().chaos = Some((StdRng::seed_from_u64(1), 0.002));
    for second in 0..480 {
        for index in 0..20 {
            let (locker, name) = (locker.clone(), format!("{second}-{index}"));
            tokio::spawn(async move { locker.run(&name, async |_| Ok::<(), RunError>(())).await });
        }
        sleep(SECOND).await;
    }
    let entries = model.state().slots.len();
    assert!(entries < 20 * 240, "{entries} entries");
}

#[tokio::test(start_paused = true)]
async fn failing_releases_neither_block_a_job_record_nor_flood_the_store() {
    for fault in [Fault::SlowRequest(HOUR), Fault::LoseRequest] {
        let model = Model::default();
        let [a] = model.clients().await;
        model.state().failing = Some(("/broken", fault));
        for round in 0..10 {
            let names = (0..8).map(|index| format!("broken-{round}-{index}")).collect::<Vec<_>>();
            join_all(names.iter().map(|name| a.try_acquire(name))).await;
        }
        assert_eq!(a.once("job", HOUR, async |_| Ok::<(), ()>(())).await, Ok(Once::Ran(())));
        sleep(SECOND).await;
        let calls = model.state().calls;
        sleep(SECS(10)).await;
        assert!(model.state().calls - calls < 300, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn full_store_is_still_swept() {
    let model = Model::default();
    let [a] = model.clients().await;
    a.acquire("x").await.unwrap().release().await.unwrap();
    model.state().is_full = true;
    sleep(3 * MINUTE).await;
    assert!(!a.is_ready() && model.state().slots.is_empty());
}

#[tokio::test(start_paused = true)]
async fn background_releases_do_not_pile_up() {
    let model = Model::default();
    let [a] = model.clients().await;
    let guards = join_all((0..300).map(async |name| a.acquire(&format!("{name}")).await)).await;
    let locker = a.with_options(LockOptions::new().release_in_background(true));
    let mut waits = Vec::new();
    for backlog in [Vec::new(), guards] {
        let finished = locker.run("x", async |_| {
            drop(backlog);
            Ok::<_, RunError>(Instant::now())
        });
        waits.push(!finished.await.unwrap().elapsed().is_zero());
    }
    assert_eq!(waits, [false, true]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn backlog_of_releases_refuses_no_call() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let connect = async || {
        let builder = model.slower_by(MS(50)).builder_in(&cluster.client());
        builder.ttl(10 * MINUTE).max_ttl(10 * MINUTE).connect().await.unwrap()
    };
    Box::pin(assert_backlog_refuses_no_call(&connect().await, &connect().await)).await;
}

#[tokio::test(start_paused = true)]
async fn work_is_not_skipped_behind_a_stalled_release() {
    let model = Model::default();
    let locker = model.builder_in(&SimCluster::new(1).client()).ttl(MINUTE);
    let locker = locker.connect().await.unwrap();
    let guards = join_all((0..20).map(async |name| locker.acquire(&format!("{name}")).await)).await;
    // The first releases occupy all slots for longer than the call waits for the last one.
    model.state().failing = Some(("/lock/", Fault::SlowRequest(HOUR)));
    drop(guards);
    let result = locker.try_run("19", async |_| Ok::<(), RunError>(())).await;
    assert_matches!(result, Err(RunError::Acquire(_)));
}
