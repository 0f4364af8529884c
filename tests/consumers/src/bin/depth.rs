//! Compiles only if every public future leaves most of the default `recursion_limit` to the
//! application. Nothing here runs.
//!
//! rustc caches the layouts of futures in the order of their declaration, so callers must be declared
//! before the functions that they call.
#![allow(
    let_underscore_drop,
    clippy::all,
    clippy::pedantic,
    clippy::restriction,
    reason = "the program only names futures, and discards their results"
)]

use std::{future::pending, hint::black_box, time::Duration};

use quorumlock::{
    AllGuard, Election, FencedGuard, FencingToken, LockGuard, Locker, NodeEvents, Partitions,
    RunError,
    conformance::{self, Suite},
    etcd::Etcd,
    fenced::{self, redis::Fence},
    internal::{FleetAdmission, FleetReset},
    sim::SimClient,
    store::MemoryStore,
};
use tracing::instrument;

const NAME: &str = "name";
const TIME: Duration = Duration::from_secs(1);
const TOKEN: FencingToken = FencingToken::MAX;

/// Declares instrumented functions, each of which awaits the next. The last one is declared separately.
macro_rules! nest {
    ($last:ident) => {};
    ($outer:ident, $inner:ident $(, $rest:ident)*) => {
        #[instrument]
        async fn $outer() {
            $inner().await;
        }
        nest!($inner $(, $rest)*);
    };
}

/// Awaits each future directly, so that no further level lies between it and the caller.
macro_rules! await_each {
    ($($future:expr,)*) => {
        $(let _ = $future.await;)*
    };
}

fn main() {
    black_box(spawn as fn());
}

fn spawn() {
    tokio::spawn(level_1());
    tokio::task::spawn_local(local_1());
}

/// Stands for an argument whose value does not matter.
fn any<T>() -> T {
    unreachable!("this program is only compiled")
}

nest!(level_1, level_2, level_3, level_4, level_5, level_6, level_7, level_8, level_9);

#[instrument]
async fn level_9() {
    let locker: &Locker = any();
    let election: &Election = any();
    let fence: &Fence = any();
    let redis: &quorumlock::FenceConnection = any();

    // Connections and fleets.
    await_each! {
        Locker::open(NAME),
        Locker::builder().connect(),
        Locker::builder().prepare_reset(any()),
        Locker::builder().prepare_admit(),
        any::<FleetReset>().apply(),
        any::<FleetAdmission>().apply(),
        any::<&mut NodeEvents>().next(),
        locker.wait_until_connected(TIME),
        locker.wait_until_ready(),
        locker.shutdown(),
    }

    // Acquisitions.
    await_each! {
        locker.acquire(NAME),
        locker.try_acquire(NAME),
        locker.acquire_fenced(NAME),
        locker.try_acquire_fenced(NAME),
        locker.acquire_all([NAME]),
        locker.try_acquire_all([NAME]),
        locker.acquire_all_fenced([NAME]),
        locker.run_all([NAME], async |_| Ok::<_, RunError>(work().await)),
        locker.permit(NAME, 2),
        locker.try_permit(NAME, 2),
        locker.acquire_shared(NAME),
        locker.try_acquire_shared(NAME),
        locker.run_shared(NAME, async |_| Ok::<_, RunError>(work().await)),
        locker.resume(any()),
        locker.permits(NAME, 2, 2),
        locker.downgrade(any()),
        locker.revoke(NAME, any()),
        locker.lead_until(NAME, TIME, work(), async |_| work().await),
        locker.lead_partitions(NAME, 2, async |term, _| term.stop_requested().await),
        locker.lead_partitions_until(NAME, Partitions::new(2), work(), async |_, _| Ok::<_, String>(())),
    }

    // Guards.
    await_each! {
        any::<&LockGuard>().lost(),
        any::<&LockGuard>().at_risk(),
        any::<&LockGuard>().run(work()),
        any::<&mut LockGuard>().extend(TIME),
        any::<LockGuard>().detach(TIME),
        any::<LockGuard>().release(),
        any::<FencedGuard>().detach(TIME),
        any::<FencedGuard>().release(),
        any::<&AllGuard>().lost(),
        any::<&AllGuard>().run(work()),
        any::<AllGuard>().release(),
    }

    // Scoped locks, elections and jobs.
    await_each! {
        locker.run(NAME, async |_| work().await),
        locker.try_run(NAME, async |_| work().await),
        locker.lead_with(NAME, async |_| work().await),
        election.changed(None),
        election.leader(),
        election.resign(),
        locker.once(NAME, TIME, async |_| work().await),
        locker.once_per(NAME, TIME, async |_| work().await),
        locker.retry_once_per(NAME, TIME, TIME, async |_| work().await),
        locker.schedule(NAME, any(), async |_, _| work().await),
        locker.schedule_until(NAME, any(), pending::<()>(), async |_, _| work().await),
    }

    // Administration.
    await_each! {
        locker.jobs(),
        locker.job(NAME),
        locker.pause_job(NAME),
        locker.resume_job(NAME),
        locker.trigger_job(NAME),
        locker.cancel_job_trigger(NAME),
        locker.remove_job(NAME),
        locker.holder(NAME),
        locker.holders(),
        locker.holders_with_prefix(NAME),
        locker.holders_of([NAME]),
        locker.force_release(NAME, any()),
        locker.completions(),
        locker.completion_ttl(NAME),
        locker.reset_completion(NAME),
        locker.delete_completion(NAME),
        locker.record_copying(),
        locker.diagnose(),
    }

    await_each! { Etcd::connect_with([NAME], any()), }

    // Fencing.
    await_each! {
        fence.claim(redis, TOKEN),
        fence.get(redis, NAME, TOKEN),
        fence.hget(redis, NAME, NAME, TOKEN),
        fence.set(redis, NAME, NAME, TOKEN),
        fence.hset(redis, NAME, NAME, NAME, TOKEN),
        fence.run(redis, any(), &[], &[], TOKEN),
        fenced::postgres::begin(any(), NAME, TOKEN),
        fenced::sqlx::begin(any(), NAME, TOKEN),
        fenced::sqlx::mysql::begin(any(), NAME, TOKEN),
        fenced::postgres::check(any(), NAME, TOKEN),
        fenced::sqlx::check(any(), NAME, TOKEN),
        fenced::sqlx::mysql::check(any(), NAME, TOKEN),
        fenced::sqlx::sqlite::check(any(), NAME, TOKEN),
        fence.exclude_writers(redis, any()),
        fenced::postgres::exclude_writers(any(), NAME, any()),
        fenced::sqlx::exclude_writers(any(), NAME, any()),
        fenced::sqlx::mysql::exclude_writers(any(), NAME, any()),
        fenced::sqlx::sqlite::exclude_writers(any(), NAME, any()),
    }
}

nest!(local_1, local_2, local_3, local_4, local_5, local_6, local_7, local_8, local_9);

/// Awaits the futures of the test tools, which need not be `Send`.
#[instrument]
async fn local_9() {
    let suite: &Suite<MemoryStore> = any();
    await_each! {
        conformance::run(any::<MemoryStore>),
        suite.run(),
        suite.check_contract(),
        suite.chaos(TIME),
        any::<&SimClient>().run(work()),
    }
}

async fn work() -> Result<(), RunError> {
    Ok(())
}
