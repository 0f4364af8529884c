//! Ordinary programs with default settings, in virtual time. A new limit must not stop them.
//!
//! Each row takes some locks, and then runs every [`Program`] beside them. No row may lose a
//! lock, or fail a program that works with a released version.

use std::time::Duration;

use futures::{StreamExt, future::join_all, stream};
use quorumlock::{
    LockGuard, Locker, Schedule,
    sim::{LinkFaults, SimCluster},
    store::{Entry, MemoryStore, Result, Store, Stored},
};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

const TTL: Duration = Duration::from_secs(10);
const TASKS: usize = 32;

#[derive(Clone, Copy, Debug)]
enum Backend {
    Redis,
    /// A store with the default profile.
    Store,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Program {
    /// Takes all of the row's locks.
    Hold,
    Election,
    Job,
    /// Many tasks take two locks each, one inside the other.
    Nested,
    /// Many tasks take and release short locks.
    Churn,
    /// Drops all locks but ten at once, and takes the last one again.
    Releases,
}

/// Adds a round trip to every call.
struct Distant {
    store: MemoryStore,
    round_trip: Duration,
}

impl Store for Distant {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        sleep(self.round_trip).await;
        self.store.get(key).await
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        sleep(self.round_trip).await;
        self.store.put(key, expected, entry).await
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        sleep(self.round_trip).await;
        self.store.delete(key, expected).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        sleep(self.round_trip).await;
        self.store.list(prefix).await
    }
}

async fn connect(cluster: &SimCluster, backend: Backend, round_trip_ms: u64) -> Locker {
    let builder = match backend {
        Backend::Redis => {
            let process = cluster.client();
            let one_way = round_trip_ms.div_ceil(2);
            process.set_link(0, LinkFaults::latency(one_way, one_way));
            Locker::builder().new_fleet().sim_client(&process)
        }
        Backend::Store => {
            // The client follows virtual time while that is ahead of real time.
            sleep(Duration::from_hours(1)).await;
            let round_trip = Duration::from_millis(round_trip_ms);
            Locker::builder().store(Distant { store: MemoryStore::new(), round_trip })
        }
    };
    builder.connect().await.unwrap()
}

/// Stops at the first lock that is not granted.
async fn hold(locker: &Locker, count: usize) -> Vec<LockGuard> {
    let acquire = async |index| locker.acquire(&format!("held{index}")).await.ok();
    let mut acquisitions = stream::iter(0..count).map(acquire).buffer_unordered(TASKS);
    let mut guards = Vec::new();
    while let Some(Some(guard)) = acquisitions.next().await {
        guards.push(guard);
    }
    guards
}

async fn leads(locker: &Locker) -> bool {
    matches!(timeout(TTL, locker.lead_with("leader", async |_| ())).await, Ok(Ok(())))
}

async fn runs_a_job(locker: &Locker) -> bool {
    let ran = Notify::new();
    let job = async |_: &_, _| {
        ran.notify_one();
        Ok::<_, !>(())
    };
    let every = Schedule::every(Duration::from_secs(5));
    let until_run = locker.schedule_until("job", every, ran.notified(), job);
    matches!(timeout(2 * TTL, until_run).await, Ok(Ok(())))
}

async fn nests(locker: &Locker, tasks: usize) -> bool {
    let nest = async |task| {
        let outer = locker.acquire(&format!("outer{task}")).await.ok()?;
        let inner = locker.acquire(&format!("inner{task}")).await.ok()?;
        inner.release().await.ok()?;
        outer.release().await.ok()
    };
    join_all((0..tasks).map(nest)).await.iter().all(Option::is_some)
}

async fn churns(locker: &Locker) -> bool {
    let churn = async |task| {
        for round in 0..5 {
            let guard = locker.acquire(&format!("short{task}-{round}")).await.ok()?;
            sleep(Duration::from_millis(100)).await;
            guard.release().await.ok()?;
        }
        Some(())
    };
    join_all((0..TASKS).map(churn)).await.iter().all(Option::is_some)
}

async fn releases(locker: &Locker, guards: &mut Vec<LockGuard>) -> bool {
    let last = guards.last().unwrap().resource().to_owned();
    guards.truncate(9);
    locker.acquire(&last).await.is_ok()
}

/// Returns the programs that failed, and the number of lost locks.
async fn run(backend: Backend, round_trip_ms: u64, held: usize) -> (Vec<Program>, usize) {
    let cluster = SimCluster::new(1);
    let locker = connect(&cluster, backend, round_trip_ms).await;
    let lost = |guards: &[LockGuard]| guards.iter().filter(|guard| guard.is_lost()).count();

    let mut guards = hold(&locker, held).await;
    // Every lock has been renewed before the other programs start.
    sleep(TTL / 2).await;
    let mut results = vec![
        (Program::Hold, guards.len() == held),
        (Program::Election, leads(&locker).await),
        (Program::Job, runs_a_job(&locker).await),
        (Program::Nested, nests(&locker, if held == 10 { 300 } else { TASKS }).await),
        (Program::Churn, churns(&locker).await),
    ];
    let lost_before_releases = lost(&guards);
    results.push((Program::Releases, releases(&locker, &mut guards).await));
    sleep(TTL).await;

    let failed = results.into_iter().filter(|(_, works)| !works).map(|(program, _)| program);
    (failed.collect(), lost_before_releases.max(lost(&guards)))
}

/// Each row has a round trip in milliseconds, a number of held locks, and the programs that fail.
async fn check(backend: Backend, rows: &[(u64, usize, &[Program])]) {
    for &(round_trip_ms, held, expected) in rows {
        let (failed, lost) = run(backend, round_trip_ms, held).await;
        assert_eq!(failed, expected, "{held} locks at {round_trip_ms} ms");
        assert_eq!(lost, 0, "{held} locks at {round_trip_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn programs_work_on_redis() {
    let rows: &[(_, _, &[_])] =
        &[(1, 10, &[]), (1, 300, &[]), (20, 300, &[]), (100, 10, &[]), (100, 3_000, &[])];
    check(Backend::Redis, rows).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn programs_work_on_a_store() {
    // The store cannot renew this many locks, so only elections and jobs get further ones.
    let beyond_the_limit = &[Program::Hold, Program::Nested, Program::Churn];
    let rows: &[(_, _, &[_])] = &[
        (1, 10, &[]),
        (1, 3_000, &[]),
        (20, 300, &[]),
        (100, 10, &[]),
        (100, 300, &[]),
        (100, 600, &[]),
        (100, 3_000, beyond_the_limit),
    ];
    check(Backend::Store, rows).await;
}
