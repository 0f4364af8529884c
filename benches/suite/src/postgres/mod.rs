//! Compares the PostgreSQL backend with a conditional `UPDATE` and with advisory locks.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use tokio::task::{JoinSet, spawn_blocking};

use self::server::Postgres;
use crate::{
    baselines::postgres::{self as baseline, Baseline},
    concurrent_sql::{self, UPDATE},
    contention::ACQUISITIONS,
    dataset::{Dataset, Metric, OURS},
    deployments::alternate,
    locker::{AnyLocker, Kind, TTL},
    plan::{Plan, in_turn, runtime},
};

pub mod server;

pub const NAME: &str = "postgres";
pub const LISTENING: &str = "quorumlock, listen_url";
pub const ADVISORY: &str = "pg_advisory_lock";
pub const UNCONTENDED: &str = "1 task";
pub const CONCURRENT: &str = "64 tasks";
pub const CONTENDED: &str = "8 clients, one lock";
/// Acquisitions by a client other than the previous holder.
pub const HANDOFFS: Metric = Metric::new("hand-offs/s", "");

const SLOW_STORAGE: &str = "1 task, 0.5 ms added per flush";
const FLUSH_DELAY: Duration = Duration::from_micros(500);
const HOLD: Duration = Duration::from_millis(1);

pub fn run(plan: Plan, data: &mut Dataset) {
    let Some(binary) = server::binary() else {
        eprintln!("skipping the postgres scenario, because PostgreSQL is not installed");
        return;
    };
    let server = Postgres::start(&binary, Duration::ZERO);
    runtime().block_on(async {
        uncontended(plan, data, UNCONTENDED, &server).await;
        uncontended(plan, data, SLOW_STORAGE, &Postgres::start(&binary, FLUSH_DELAY)).await;
        concurrent(plan, data, &Postgres::start(&binary, Duration::ZERO)).await;
        for round in 0..plan.pick(5, 1) {
            for subject in in_turn(&[OURS, LISTENING, UPDATE, ADVISORY], round) {
                contend(data, subject, &server, plan.ms(800, 400)).await;
            }
        }
    });
}

async fn uncontended(plan: Plan, data: &mut Dataset, setting: &str, server: &Postgres) {
    let mut lockers = Vec::new();
    for subject in [OURS, Kind::Acquire.name(), Kind::OnRuntime.name(), UPDATE, ADVISORY] {
        lockers.push((subject, connect(subject, server).await));
    }
    alternate(plan, data, NAME, setting, 1, &lockers).await;
    for (_, locker) in lockers {
        locker.shutdown().await;
    }
}

/// Needs its own server, because the many rows that it leaves would affect later measurements.
async fn concurrent(plan: Plan, data: &mut Dataset, server: &Postgres) {
    let baseline = async || connect(UPDATE, server).await;
    concurrent_sql::compare(plan, data, NAME, CONCURRENT, &server.url(), baseline).await;
}

async fn connect(subject: &str, server: &Postgres) -> AnyLocker {
    if subject == LISTENING {
        let builder = quorumlock::Locker::builder().urls(&server.url()).new_fleet();
        return AnyLocker::Ours(
            builder.listen_url(server.url()).connect().await.expect("a client"),
        );
    }
    if let Some(kind) = Kind::named(subject) {
        return AnyLocker::connect(kind, &[server.url()], TTL).await.expect("a client");
    }
    let statements = if subject == UPDATE { baseline::UPDATE } else { baseline::ADVISORY };
    AnyLocker::Sql(Arc::new(Baseline::connect(&server.url(), statements).await.expect("a client")))
}

async fn contend(data: &mut Dataset, subject: &str, server: &Postgres, time: Duration) {
    let mut lockers = Vec::new();
    for _ in 0..8 {
        lockers.push(connect(subject, server).await);
    }
    let start = Instant::now() + time / 4;
    let mut clients = JoinSet::new();
    for (client, locker) in lockers.into_iter().enumerate() {
        clients.spawn(async move {
            let mut grants = Vec::new();
            while Instant::now() < start + time {
                let held = locker.acquire("contended").await.expect("a lock");
                grants.push((Instant::now(), client));
                spawn_blocking(|| thread::sleep(HOLD)).await.expect("no panic");
                locker.release(held).await.expect("a release");
            }
            locker.shutdown().await;
            grants
        });
    }
    let mut grants = clients.join_all().await.concat();
    grants.retain(|(at, _)| (start..start + time).contains(at));
    grants.sort_unstable();
    let handoffs = grants.windows(2).filter(|pair| pair[0].1 != pair[1].1).count();
    for (metric, count) in [(ACQUISITIONS, grants.len()), (HANDOFFS, handoffs)] {
        data.add(NAME, CONTENDED, metric, subject, count as f64 / time.as_secs_f64());
    }
}
