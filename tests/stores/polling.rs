//! The load of idle jobs and watchers on a store.

use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use futures::{StreamExt, future::join_all, stream::select_all};
use quorumlock::{
    LockOptions, Locker, Schedule,
    store::{Entry, MemoryStore, Store},
};
use tokio::{
    runtime::Builder,
    time::{sleep, timeout},
};

use crate::{
    model::Model,
    support::timing::{HOUR, MINUTE, MS, SECOND, SECS},
};

/// Runs `test` beside `jobs` idle jobs. `runs` counts their runs.
async fn beside_jobs(locker: &Locker, jobs: u32, runs: &Cell<u32>, test: impl Future<Output = ()>) {
    let job = async |_: &_, _| {
        runs.set(runs.get() + 1);
        Ok::<(), !>(())
    };
    let schedule = async |index: u32| {
        sleep(MS(10) * index).await;
        locker.schedule(&format!("job-{index}"), Schedule::every(HOUR * 24 * 365), job).await
    };
    tokio::select! {
        stopped = join_all((0..jobs).map(schedule)) => panic!("{stopped:?}"),
        () = async { sleep(MS(10) * jobs + SECS(5)).await; test.await } => {}
    }
}

async fn calls_in_10_s(model: &Model) -> usize {
    let before = model.state().calls;
    sleep(SECS(10)).await;
    model.state().calls - before
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn thousand_idle_jobs_share_their_reads() {
    let (model, runs) = (Model::default(), Cell::new(0));
    let [locker] = model.clients().await;
    let test = async {
        let calls = calls_in_10_s(&model).await;
        assert!(calls <= 25, "{calls}");
        locker.trigger_job("job-777").await.unwrap();
        sleep(SECS(3)).await;
        assert_eq!(runs.get(), 1);
    };
    beside_jobs(&locker, 1_000, &runs, test).await;
}

#[tokio::test(start_paused = true)]
async fn client_with_few_of_the_jobs_does_not_keep_listing_all() {
    let (model, runs) = (Model::default(), Cell::new(0));
    let [locker] = model.clients().await;
    for index in 0..500 {
        let key = format!("quorumlock:/job/job-{index}-elsewhere");
        model.put(&key, None, &Entry::new(None, HOUR, "")).await.unwrap();
    }
    let test = async {
        let calls = calls_in_10_s(&model).await;
        assert!((80..130).contains(&calls), "only the histories are read singly: {calls}");
    };
    beside_jobs(&locker, 20, &runs, test).await;
}

#[tokio::test(start_paused = true)]
async fn thousand_watchers_share_their_reads() {
    let model = Model::default();
    let [locker] = model.clients().await;
    let mut watchers: Vec<_> =
        (0..1_000).map(|index| locker.watch_holder(&format!("lock-{index}"))).collect();
    join_all(watchers.iter_mut().map(StreamExt::next)).await;
    let mut changes = select_all(watchers);
    let (change, calls) = tokio::join!(timeout(SECS(10), changes.next()), calls_in_10_s(&model));
    assert!(change.is_err() && calls <= 50, "{calls}");
    let _guard = locker.acquire("lock-7").await.unwrap();
    assert!(timeout(SECOND, changes.next()).await.unwrap().flatten().is_some());
}

#[test]
fn idle_week_in_memory_takes_few_wake_ups() {
    let parks = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&parks);
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true).on_thread_park(move || {
        assert!(counter.fetch_add(1, Ordering::Relaxed) < 500, "the client keeps waking up");
    });
    let (week, runs) = (HOUR * 24 * 7, Cell::new(0));
    builder.build().unwrap().block_on(async {
        let locker = Locker::open("memory://").await.unwrap();
        let job = async |_: &_, _| {
            runs.set(runs.get() + 1);
            Ok::<(), !>(())
        };
        let mut holders = locker.watch_holder("leader").skip(1);
        tokio::select! {
            Err(error) = locker.schedule("job", Schedule::every(week), job) => panic!("{error}"),
            holder = holders.next() => panic!("{holder:?}"),
            () = sleep(week + SECOND) => {}
        }
    });
    assert!(runs.get() >= 1 && parks.load(Ordering::Relaxed) > 0);
}

#[tokio::test(start_paused = true)]
async fn idle_job_in_memory_sees_triggers_even_if_they_arrive_during_a_run() {
    let (locker, runs) = (Locker::open("memory://").await.unwrap(), Cell::new(0));
    let job = async |_: &_, _| {
        runs.set(runs.get() + 1);
        // The outcome of a run that loses its lock changes no record.
        sleep(MINUTE).await;
        Ok::<(), !>(())
    };
    let test = async {
        sleep(HOUR).await;
        for (expected, wait) in [(1, SECS(3)), (2, SECS(33))] {
            locker.trigger_job("job").await.unwrap();
            sleep(wait).await;
            assert_eq!(runs.get(), expected);
        }
    };
    let brief = locker.with_options(LockOptions::new().ttl(SECS(20)).without_renewal());
    tokio::select! {
        Err(error) = brief.schedule("job", Schedule::every(HOUR * 24 * 365 * 50), job) => panic!("{error}"),
        () = test => {}
    }
}

#[tokio::test(start_paused = true)]
async fn idle_watcher_in_memory_sees_a_grant_and_an_expiry() {
    let store = MemoryStore::new();
    let locker = Locker::builder().store(store.clone()).connect().await.unwrap();
    let mut holders = locker.watch_holder("x").skip(1);
    assert!(timeout(HOUR, holders.next()).await.is_err());
    let entry = Entry::new(Some("other".to_owned()), MINUTE, "");
    store.put("quorumlock:/lock/x", None, &entry).await.unwrap();
    assert!(timeout(SECOND, holders.next()).await.unwrap().flatten().is_some());
    assert_eq!(timeout(MINUTE + SECOND, holders.next()).await, Ok(Some(None)));
}

#[test]
fn unrelated_writes_in_memory_wake_no_idle_watcher() {
    let parks = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&parks);
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true).on_thread_park(move || {
        counter.fetch_add(1, Ordering::Relaxed);
    });
    builder.build().unwrap().block_on(async {
        let store = MemoryStore::new();
        let locker = Locker::builder().store(store.clone()).connect().await.unwrap();
        let mut holders = locker.watch_holder("x").skip(1);
        let mut wake_ups = async |writes: bool| {
            let before = parks.load(Ordering::Relaxed);
            for index in 0..100 {
                if writes {
                    store.put(&index.to_string(), None, &Entry::new(None, HOUR, "")).await.unwrap();
                }
                assert!(timeout(SECOND, holders.next()).await.is_err());
            }
            parks.load(Ordering::Relaxed) - before
        };
        let idle = wake_ups(false).await;
        let busy = wake_ups(true).await;
        assert!(busy < idle + 50, "{busy} wake-ups instead of {idle}");
    });
}
