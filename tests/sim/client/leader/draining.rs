//! Partitions that drain, because they move or their replica stops.

use std::{
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorumlock::{LeadError, Locker, PartitionGuard, Partitions};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    fixture::{connect, new_cluster, one_client, two_clients},
    logs::Logs,
    support::timing::{MINUTE, MS, SECS},
};

/// Within this time, a replica has joined and taken the free partitions of its share.
const START_TIME: Duration = Duration::from_secs(5);
const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Default)]
struct Counts {
    started: usize,
    finished: usize,
}

struct Replica {
    counts: Arc<Mutex<Counts>>,
    stop: CancellationToken,
    task: JoinHandle<Result<(), LeadError>>,
}

impl Replica {
    /// After the signal to stop, the work of each partition takes `drain_time(partition)` to return.
    fn start(locker: &Locker, partitions: Partitions, drain_time: fn(usize) -> Duration) -> Self {
        let counts = Arc::new(Mutex::new(Counts::default()));
        let recorded = Arc::clone(&counts);
        let work = async move |term: Arc<PartitionGuard>, partition| {
            recorded.lock().unwrap().started += 1;
            term.stop_requested().await;
            sleep(drain_time(partition)).await;
            assert!(!term.is_lost());
            recorded.lock().unwrap().finished += 1;
            Ok::<_, !>(())
        };

        let locker = locker.clone();
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let task = tokio::spawn(async move {
            locker.lead_partitions_until("orders", partitions, stopped, work).await
        });
        Self { counts, stop, task }
    }

    fn started(&self) -> usize {
        self.counts.lock().unwrap().started
    }

    fn finished(&self) -> usize {
        self.counts.lock().unwrap().finished
    }

    /// Returns how long the drain took.
    async fn drain(&mut self) -> Duration {
        let start = Instant::now();
        self.stop.cancel();
        (&mut self.task).await.unwrap().unwrap();
        start.elapsed()
    }
}

fn quick(_partition: usize) -> Duration {
    SECS(1)
}

#[tokio::test(start_paused = true)]
async fn drain_finishes_all_work_and_releases_its_locks() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let (_cluster, locker) = one_client(3).await;
    let mut replica = Replica::start(&locker, Partitions::new(8), |_| SECS(20));
    sleep(START_TIME).await;

    assert!(replica.drain().await < SECS(21));
    assert_eq!((replica.started(), replica.finished()), (8, 8));
    assert!(locker.holders_with_prefix("orders#").await.unwrap().is_empty());
    assert_eq!(logs.messages(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn successor_does_not_wait_for_the_slowest_term() {
    let (_cluster, first, second) = two_clients(1).await;
    let one_is_slow = |partition| if partition == 0 { SECS(20) } else { SECS(1) };
    let leaving = Replica::start(&first, Partitions::new(6), one_is_slow);
    sleep(START_TIME).await;

    leaving.stop.cancel();
    let successor = Replica::start(&second, Partitions::new(6), quick);
    sleep(START_TIME).await;
    assert_eq!((leaving.started(), successor.started()), (6, 5));

    sleep(SECS(20)).await;
    assert_eq!((leaving.finished(), successor.started()), (6, 6));
}

#[tokio::test(start_paused = true)]
async fn drain_timeout_cancels_and_names_the_remaining_work() {
    for (partitions, limit) in [
        (Partitions::new(3), DEFAULT_DRAIN_TIMEOUT),
        (Partitions::new(3).drain_timeout(MINUTE), MINUTE),
    ] {
        let logs = Logs::default();
        let _capture = logs.capture_warnings();
        let (_cluster, locker) = one_client(1).await;
        let one_hangs = |partition| if partition == 2 { 10 * MINUTE } else { SECS(1) };
        let mut replica = Replica::start(&locker, partitions, one_hangs);
        sleep(START_TIME).await;

        let time = replica.drain().await;
        assert!((limit..limit + SECS(1)).contains(&time), "{time:?}");
        assert_eq!(replica.finished(), 2);
        assert!(locker.holders_with_prefix("orders#").await.unwrap().is_empty());

        let [warning] = &logs.messages()[..] else { panic!("{:?}", logs.messages()) };
        assert!(warning.contains("cancelled") && warning.contains("partition-2"), "{warning}");
    }
}

#[tokio::test(start_paused = true)]
async fn drain_returns_in_time_while_the_servers_do_not_reply() {
    let (cluster, locker) = one_client(1).await;
    let mut replica = Replica::start(&locker, Partitions::new(3), quick);
    sleep(START_TIME).await;

    cluster.freeze(0);
    assert!(replica.drain().await < SECS(3));
    assert_eq!(replica.finished(), 3);
}

#[tokio::test(start_paused = true)]
async fn stop_at_any_moment_of_the_start_cancels_no_work_and_leaves_no_lock() {
    let (_cluster, locker) = one_client(3).await;
    // The replica joins at once, and acquires its partitions after 2 s.
    for delay in (0..20).chain(2_000..2_060) {
        let mut replica = Replica::start(&locker, Partitions::new(8), |_| MS(10));
        sleep(MS(delay)).await;

        assert!(replica.drain().await < SECS(1), "{delay} ms");
        assert_eq!(replica.started(), replica.finished(), "{delay} ms");
        sleep(SECS(1)).await;
        assert!(locker.holders_with_prefix("orders#").await.unwrap().is_empty(), "{delay} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn move_waits_for_the_drain_timeout() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let (_cluster, first, second) = two_clients(1).await;
    let partitions = Partitions::new(8).drain_timeout(2 * MINUTE);
    let older = Replica::start(&first, partitions, |_| SECS(110));
    sleep(START_TIME).await;

    let newer = Replica::start(&second, partitions, quick);
    sleep(10 * MINUTE).await;
    assert_eq!((older.started(), older.finished()), (8, 4));
    assert_eq!((newer.started(), newer.finished()), (4, 0));
    assert_eq!(logs.messages(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn replicas_of_both_methods_share_the_partitions() {
    let cluster = new_cluster(1);
    let mut draining = Replica::start(&connect(&cluster).await, Partitions::new(8), quick);
    let locker = connect(&cluster).await;
    let starts = Mutex::new(0);
    let mut borrowing = Box::pin(locker.lead_partitions("orders", 8, async |_, _| {
        *starts.lock().unwrap() += 1;
        pending::<()>().await;
    }));
    timeout(MINUTE, &mut borrowing).await.unwrap_err();
    assert_eq!((draining.started(), *starts.lock().unwrap()), (4, 4));

    draining.drain().await;
    timeout(START_TIME, &mut borrowing).await.unwrap_err();
    assert_eq!(*starts.lock().unwrap(), 8);
}
