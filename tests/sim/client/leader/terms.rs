//! Partitions that run in their own tasks.

use std::{
    assert_matches,
    future::pending,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use futures::FutureExt;
use quorumlock::{Locker, PartitionGuard, Partitions, store::MemoryStore};
use tokio::{
    sync::mpsc::unbounded_channel,
    time::{sleep, timeout},
};

use crate::{
    fixture::{DEFAULT_TTL, one_client, two_clients},
    logs::Logs,
    support::{
        futures::eventually_resolves,
        timing::{MINUTE, MS, SECS},
    },
};

/// Within this time, a replica has joined and taken the free partitions of its share.
const START_TIME: Duration = Duration::from_secs(5);

async fn idle(term: Arc<PartitionGuard>, _partition: usize) -> Result<(), !> {
    term.stop_requested().await;
    Ok(())
}

fn spawn_replica<F: Future<Output = Result<(), !>> + Send + 'static>(
    locker: &Locker,
    partitions: Partitions,
    work: impl FnOnce(Arc<PartitionGuard>, usize) -> F + Clone + Send + 'static,
) -> tokio::task::AbortHandle {
    let locker = locker.clone();
    let lead = async move {
        locker.lead_partitions_until("orders", partitions, pending::<()>(), work).await.unwrap();
    };
    tokio::spawn(lead).abort_handle()
}

async fn held_partitions(locker: &Locker) -> usize {
    locker.holders_with_prefix("orders#partition-").await.unwrap().len()
}

#[tokio::test(start_paused = true)]
async fn work_that_fails_or_panics_restarts_and_leaves_the_other_work_alone() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let (_cluster, locker) = one_client(1).await;
    let starts = Arc::new(Mutex::new([0; 3]));
    let counted = Arc::clone(&starts);
    let work = async move |_, partition: usize| {
        counted.lock().unwrap()[partition] += 1;
        match partition {
            0 => Err("a bad offset"),
            1 => panic!("a bad message"),
            _ => pending().await,
        }
    };
    let lead = locker.lead_partitions_until("orders", Partitions::new(3), pending::<()>(), work);
    timeout(SECS(21), lead).await.unwrap_err();

    let starts = *starts.lock().unwrap();
    assert_matches!(starts, [5..=10, 5..=10, 1]);
    let warnings = logs.messages().concat();
    assert_eq!(warnings.matches("a bad offset").count(), starts[0]);
    assert_eq!(warnings.matches("panicked").count(), starts[1]);
}

#[tokio::test(start_paused = true)]
async fn dropping_the_future_aborts_the_work_and_releases_its_locks() {
    let (_cluster, locker) = one_client(1).await;
    let captured = Arc::new(());
    let owned = Arc::clone(&captured);
    let replica = spawn_replica(&locker, Partitions::new(4), async move |_, _| {
        pending::<()>().await;
        drop(owned);
        Ok(())
    });
    sleep(START_TIME).await;
    assert_eq!(held_partitions(&locker).await, 4);

    replica.abort();
    sleep(SECS(1)).await;
    assert_eq!(Arc::strong_count(&captured), 1);
    assert!(locker.holders_with_prefix("orders#").await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn lost_lock_cancels_the_work_of_only_that_partition() {
    let (_cluster, locker, operator) = two_clients(1).await;
    let captured = Arc::new(());
    let (started, mut terms) = unbounded_channel();
    let owned = Arc::downgrade(&captured);
    spawn_replica(&locker, Partitions::new(2), async move |term, _| {
        let _owned = owned.upgrade();
        started.send(term.cancellation_token()).unwrap();
        pending().await
    });
    sleep(START_TIME).await;
    let terms = [terms.try_recv().unwrap(), terms.try_recv().unwrap()];

    let holder = operator.holder("orders#partition-1").await.unwrap().unwrap();
    operator.revoke("orders#partition-1", &holder).await.unwrap();
    sleep(SECS(4)).await;
    assert_eq!(terms.iter().filter(|term| term.is_cancelled()).count(), 1);
    assert_eq!(Arc::strong_count(&captured), 2, "one term is still running");
}

/// The clones stand for work in `spawn_blocking`.
#[tokio::test(start_paused = true)]
async fn clone_of_the_guard_keeps_the_lock_and_sees_the_end_of_its_term() {
    let (_cluster, locker) = one_client(1).await;
    let (leak, mut clones) = unbounded_channel();
    let replica = spawn_replica(&locker, Partitions::new(1), async move |term, _| {
        leak.send(term).unwrap();
        pending().await
    });
    let clone = clones.recv().await.unwrap();

    replica.abort();
    sleep(MINUTE).await;
    assert!(clone.is_stop_requested() && clone.cancellation_token().is_cancelled());
    assert!(locker.try_acquire("orders#partition-0").await.unwrap_err().is_contended());

    drop(clone);
    sleep(SECS(1)).await;
    assert_eq!(held_partitions(&locker).await, 0);
}

#[tokio::test(start_paused = true)]
async fn term_that_cannot_move_is_reported_once_and_another_moves_in_its_place() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let (_cluster, first, second) = two_clients(1).await;

    // The first term that has to move never drops its guard.
    let stuck = Arc::new(Mutex::new(None));
    let kept = Arc::clone(&stuck);
    spawn_replica(&first, Partitions::new(4), async move |term, _| {
        term.stop_requested().await;
        kept.lock().unwrap().get_or_insert(term);
        Ok(())
    });
    sleep(START_TIME).await;

    let (started, mut terms) = unbounded_channel();
    spawn_replica(&second, Partitions::new(4), async move |term, partition| {
        started.send(partition).unwrap();
        idle(term, partition).await
    });
    sleep(5 * MINUTE).await;

    assert_eq!(std::iter::from_fn(|| terms.try_recv().ok()).count(), 2);
    assert!(!stuck.lock().unwrap().as_ref().unwrap().is_lost());
    let [warning] = &logs.messages()[..] else { panic!("{:?}", logs.messages()) };
    assert!(warning.contains("blocked") && warning.contains("clone"), "{warning}");
}

/// The clone stands for work that does not yield, and whose task therefore cannot cancel it.
#[tokio::test(start_paused = true)]
async fn stop_is_requested_as_soon_as_the_lock_is_lost_or_the_future_is_dropped() {
    for is_dropped in [false, true] {
        let (cluster, locker) = one_client(1).await;
        let (leak, mut clones) = unbounded_channel();
        let work = async move |term, _| {
            leak.send(term).unwrap();
            pending::<Result<(), !>>().await
        };
        let mut leading = Box::pin(locker.lead_partitions_until(
            "orders",
            Partitions::new(1),
            pending::<()>(),
            work,
        ));
        timeout(START_TIME, &mut leading).await.unwrap_err();
        let clone = clones.try_recv().unwrap();
        assert!(!clone.is_stop_requested());

        // The term's task does not run between these steps and the assertion.
        if is_dropped {
            drop(leading);
        } else {
            cluster.freeze(0);
            pin!(tokio::time::advance(2 * DEFAULT_TTL)).now_or_never();
        }
        assert!(clone.is_stop_requested());
        assert!(clone.stop_requested().now_or_never().is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn term_that_outlasts_its_lock_is_reported_and_interrupts_no_other() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let (_cluster, first, second) = two_clients(1).await;
    let (leak, mut clones) = unbounded_channel();
    spawn_replica(&first, Partitions::new(2), async move |term, partition| {
        leak.send((partition, Arc::downgrade(&term))).unwrap();
        idle(term, partition).await
    });
    let (stopped, mut stops) = unbounded_channel();
    spawn_replica(&second, Partitions::new(2), async move |term, partition| {
        term.stop_requested().await;
        stopped.send(partition).unwrap();
        Ok(())
    });
    let (partition, term) = clones.recv().await.unwrap();
    let _blocked = term.upgrade().unwrap();

    let lock = format!("orders#partition-{partition}");
    second.revoke(&lock, &second.holder(&lock).await.unwrap().unwrap()).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(held_partitions(&first).await, 2);
    let warnings = logs.messages().concat();
    assert!(warnings.contains("has lost its lock") && !warnings.contains("keeps"), "{warnings}");

    sleep(3 * MINUTE).await;
    assert_eq!(stops.try_recv().ok(), None);
}

#[tokio::test(start_paused = true)]
async fn work_that_cannot_start_is_reported() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let (_cluster, locker) = one_client(1).await;

    // The future is not polled again, as if its task were blocked.
    let mut lead =
        Box::pin(locker.lead_partitions_until("orders", Partitions::new(1), pending::<()>(), idle));
    timeout(SECS(1), &mut lead).await.unwrap_err();
    sleep(MINUTE).await;
    let [warning] = &logs.messages()[..] else { panic!("{:?}", logs.messages()) };
    assert!(warning.contains("has not started"), "{warning}");
}

/// A blocked thread stops virtual time, so this test runs in real time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn blocked_term_keeps_its_lock_while_the_others_work_and_move() {
    let logs = Logs::default();
    logs.capture_library_globally();
    let store = MemoryStore::new();
    // Clients of real servers have a dedicated thread by default.
    let connect = async |name| {
        Locker::builder()
            .store(store.clone())
            .dedicated_thread()
            .identity(name)
            .connect()
            .await
            .unwrap()
    };
    let first = connect("first").await;
    let partitions = Partitions::new(4).drain_timeout(SECS(1));

    let (unblock, blocked) = mpsc::channel::<()>();
    let blocked = Arc::new(Mutex::new(blocked));
    let steps = Arc::new(AtomicUsize::new(0));
    let ran_on_client_thread = Arc::new(AtomicBool::new(false));
    let (counted, misplaced) = (Arc::clone(&steps), Arc::clone(&ran_on_client_thread));
    let replica = spawn_replica(&first, partitions, async move |term, partition| {
        let is_client_thread = thread::current().name().unwrap().starts_with("quorumlock");
        misplaced.fetch_or(is_client_thread, Ordering::Relaxed);
        if partition == 0 {
            // Blocking after a timer takes the worker that drives the runtime's timers.
            sleep(MS(500)).await;
            blocked.lock().unwrap().recv().ok();
        }
        while !term.is_stop_requested() {
            sleep(MS(300)).await;
            counted.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    });
    let warnings = || logs.messages().concat().matches("is blocked").count();
    eventually_resolves("the warning", 2 * MINUTE, async || warnings() > 0).await;
    let before = steps.load(Ordering::Relaxed);
    eventually_resolves("the other terms", 2 * MINUTE, async || {
        steps.load(Ordering::Relaxed) > before + 6
    })
    .await;

    spawn_replica(&connect("second").await, partitions, idle);
    let share_of_second = async || {
        let holders = first.holders_with_prefix("orders#partition-").await.unwrap();
        holders.iter().filter(|(_, holder)| holder.identity() == "second").count()
    };
    eventually_resolves("an even share", 2 * MINUTE, async || share_of_second().await == 2).await;

    replica.abort();
    eventually_resolves("the last term that can move", 2 * MINUTE, async || {
        share_of_second().await == 3
    })
    .await;
    assert_eq!(first.holder("orders#partition-0").await.unwrap().unwrap().identity(), "first");

    drop(unblock);
    eventually_resolves("the blocked term", 2 * MINUTE, async || share_of_second().await == 4)
        .await;
    assert_eq!(warnings(), 1);
    assert!(!ran_on_client_thread.load(Ordering::Relaxed));
}
