//! `memory://`.

use std::{
    assert_matches,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, SystemTime},
};

use futures::{FutureExt, future::join_all};
use quorumlock::{
    ConnectError, LockOptions, Locker, RunError, Schedule,
    store::{MemoryStore, Store},
};
use tokio::{
    runtime::{Builder, Handle},
    task::yield_now,
    time::{Instant, advance, sleep, timeout},
};

use crate::{
    logs::Logs,
    support::timing::{HOUR, MINUTE, SECOND},
};

async fn client(store: &MemoryStore) -> Locker {
    Locker::builder().store(store.clone()).connect().await.unwrap()
}

#[cfg(feature = "conformance")]
#[tokio::test(start_paused = true)]
async fn passes_the_public_suite() {
    let store = MemoryStore::new();
    quorumlock::conformance::run(move || store.clone()).await.unwrap();
}

#[cfg(feature = "conformance")]
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn passes_the_fault_search() {
    let store = MemoryStore::new();
    let suite = quorumlock::conformance::Suite::new(move || store.clone());
    suite.chaos_seed(0).chaos(MINUTE).await.unwrap();
}

#[test]
fn idle_leader_wakes_the_runtime_only_to_renew() {
    const RENEWALS_PER_HOUR: usize = 1_080;
    let parks = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&parks);
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true).on_thread_park(move || {
        counter.fetch_add(1, Ordering::Relaxed);
    });

    builder.build().unwrap().block_on(async {
        let locker = Locker::open("memory://").await.unwrap();
        let lead = locker.lead_with("relay", async |_| sleep(HOUR).await);
        timeout(HOUR + SECOND, lead).await.unwrap().unwrap();
    });
    // tokio also wakes whenever a distant timer moves to a finer level of its wheel. Polling for a
    // suspend would take about 100 wakeups per renewal.
    let parks = parks.load(Ordering::Relaxed);
    assert!(parks < 12 * RENEWALS_PER_HOUR, "{parks}");
}

#[tokio::test(start_paused = true)]
async fn short_lock_is_renewed_while_the_scheduler_rests_for_a_long_one() {
    let locker = Locker::builder().store(MemoryStore::new()).max_ttl(HOUR).connect().await.unwrap();
    let long = locker.with_options(LockOptions::new().ttl(HOUR)).acquire("long").await.unwrap();
    sleep(SECOND).await;

    let short = locker.acquire("short").await.unwrap();
    sleep(MINUTE).await;
    assert!(!short.is_lost() && !long.is_lost());
}

#[tokio::test(start_paused = true)]
async fn expiry_during_a_rest_of_the_scheduler_names_the_blocked_runtime() {
    let logs = Logs::default();
    let _logging = logs.capture_warnings();
    let locker = Locker::builder().store(MemoryStore::new()).max_ttl(HOUR).connect().await.unwrap();
    let _long = locker.with_options(LockOptions::new().ttl(HOUR)).acquire("long").await.unwrap();
    sleep(SECOND).await;

    let brief = locker.with_options(LockOptions::new().ttl(SECOND));
    let blocked = brief.run("brief", async |guard| {
        // Advances the clock without running any other task.
        advance(MINUTE).now_or_never();
        Ok::<_, RunError>(guard.is_lost())
    });
    blocked.await.unwrap_err();
    let warnings = logs.take();
    assert!(warnings.iter().any(|line| line.contains("blocked its runtime")), "{warnings:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn is_ready_at_once_and_runs_on_the_callers_runtime() {
    let tasks = || Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    let locker = Locker::open("memory://").now_or_never().unwrap().unwrap();
    assert!(locker.is_ready());
    assert_eq!(tasks() - before, 3, "renewal, status and sweeping need no other thread");
    locker
        .try_acquire("x")
        .now_or_never()
        .unwrap()
        .unwrap()
        .release()
        .now_or_never()
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn each_open_is_separate_and_tokens_survive_it() {
    let first = Locker::open("memory://").await.unwrap().try_acquire_fenced("x").await.unwrap();
    sleep(Duration::from_millis(2)).await;
    let second = Locker::open("MEMORY://").await.unwrap().try_acquire_fenced("x").await.unwrap();
    assert!(first.token() < second.token());
}

#[tokio::test]
async fn invalid_settings_are_refused() {
    for url in ["memory://name", "memory://,memory://", "memory://,redis://a"] {
        assert_matches!(Locker::open(url).await, Err(ConnectError::Config(_)), "{url}");
    }
    let builder = || Locker::builder().store(MemoryStore::new());
    for builder in [
        builder().urls("memory://"),
        builder().raw_lock_keys(),
        builder().key_prefix("x".repeat(257)),
    ] {
        assert_matches!(builder.connect().await, Err(ConnectError::Options(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn hand_offs_take_no_time() {
    let store = MemoryStore::new();
    let (clients, started) = ([client(&store).await, client(&store).await], Instant::now());
    join_all((0..20).map(async |index| {
        let _guard = clients[index % 2].acquire("x").await.unwrap();
        sleep(SECOND).await;
    }))
    .await;
    assert_eq!(started.elapsed(), 20 * SECOND);
}

#[tokio::test]
async fn drop_releases_at_once_on_any_thread() {
    let store = MemoryStore::new();
    let (a, b) = (client(&store).await, client(&store).await);
    let guard = a.acquire("x").await.unwrap();
    thread::spawn(move || drop(guard)).join().unwrap();
    assert_eq!(store.list("").await.unwrap(), []);
    b.try_acquire("x").await.unwrap().release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn schedules_follow_paused_time() {
    let locker = Locker::open("memory://").await.unwrap();
    let runs = std::cell::RefCell::<Vec<SystemTime>>::default();
    let job = async |_: &_, at| {
        runs.borrow_mut().push(at);
        Ok::<(), &str>(())
    };
    assert!(
        timeout(3 * HOUR + MINUTE, locker.schedule("job", Schedule::every(HOUR), job))
            .await
            .is_err()
    );
    let runs = runs.take();
    assert!(runs.len() >= 3 && runs.windows(2).all(|pair| pair[0] + HOUR == pair[1]), "{runs:?}");
}

/// `NAMES=1000000` runs the test at full size.
///
/// Counts this thread's heap allocations, because the resident size also grows when code is paged in.
#[test]
#[ignore = "slow"]
fn finished_names_leave_nothing_behind() {
    let names = std::env::var("NAMES").map_or(20_000, |count| count.parse().unwrap());
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let store = MemoryStore::new();
    let locker = runtime.block_on(client(&store));
    let retained_bytes = |orders: Range<usize>| {
        let work = async {
            for order in orders {
                let name = format!("order-{order}");
                locker.run(&name, async |_| Ok::<(), RunError>(())).await.unwrap();
            }
            // Lets the runtime free aborted tasks. No time passes, so no sweep can hide a leak.
            yield_now().await;
        };
        allocation_counter::measure(|| runtime.block_on(work)).bytes_current
    };
    assert!(retained_bytes(0..1_000) > 0, "the first calls allocate reusable buffers");
    let growth = retained_bytes(1_000..1_000 + names);
    assert!(growth < 1_024, "{names} names retained {growth} bytes");
    assert_eq!(runtime.block_on(store.list("")).unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn age_includes_the_wait_and_is_unknown_after_a_detach() {
    let store = MemoryStore::new();
    let locker = client(&store).await;
    let age = async || {
        let holder = locker.holder("a").await.unwrap().unwrap();
        holder.requested_ago().map(|age| age.as_secs())
    };

    // The second waiter spends its wait in the client's own queue.
    let first = locker.acquire("a").await.unwrap();
    let earlier_waiter = async { drop(locker.acquire("a").await.unwrap()) };
    let release = async {
        sleep(SECOND * 5 / 2).await;
        drop(first);
    };
    let ((), guard, ()) = tokio::join!(earlier_waiter, locker.acquire("a"), release);
    sleep(30 * SECOND).await;
    assert_eq!(age().await, Some(32));

    let ticket = guard.unwrap().detach(MINUTE).await.unwrap();
    assert_eq!(age().await, None);
    let _resumed = locker.resume(&ticket).await.unwrap();
    assert_eq!(age().await, None);
}
