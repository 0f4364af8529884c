//! The child process that starts a server, acquires as many locks as it can, and holds them.

use std::{any::Any, mem, time::Duration};

use quorumlock::{LockGuard, Locker};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::Backend;
use crate::{
    child,
    locker::{self, Kind, TTL},
    plan::runtime,
    postgres::{self, server::Postgres},
    support::{Server, mysql::MySql},
};

/// The child mode that selects [`run`].
pub const MODE: &str = "hold-many";

const LOCKS: usize = 10_000;
const TASKS: usize = 64;

/// Child entry point. Prints the number of grants, the seconds until the last one, and the number
/// of lost locks.
pub fn run(arguments: &[&str]) {
    let [name, acquire_for, hold_for] = arguments else { panic!("{arguments:?}") };
    let backend = Backend::ALL.iter().find(|backend| backend.name() == *name).expect("a backend");
    let acquire_for = Duration::from_secs(acquire_for.parse().expect("seconds"));
    let hold_for = Duration::from_secs(hold_for.parse().expect("seconds"));

    let (url, _server) = start(*backend);
    runtime().block_on(async {
        let locker = locker::open(Kind::Ours, &[url], TTL).await.expect("a client");
        locker::run(&locker, "warmup").await.expect("a free lock");
        child::ready();

        let started = Instant::now();
        let mut tasks = JoinSet::new();
        for task in 0..TASKS {
            tasks.spawn(acquire_share(locker.clone(), task, started + acquire_for));
        }
        let grants: Vec<_> = tasks.join_all().await.into_iter().flatten().collect();
        let last_grant = grants.iter().map(|(at, _)| *at).max().unwrap_or(started);

        sleep(hold_for).await;
        let lost = grants.iter().filter(|(_, guard)| guard.is_lost()).count();
        println!("{}\n{}\n{lost}", grants.len(), (last_grant - started).as_secs_f64());
        // Releases would add to the count of flushes.
        mem::forget(grants);
    });
}

/// Returns the backend's URL, and a value that removes the backend on drop.
fn start(backend: Backend) -> (String, Box<dyn Any>) {
    match backend {
        Backend::Sqlite => {
            let directory = tempfile::tempdir().expect("a directory");
            (format!("sqlite://{}/locks.db", directory.path().display()), Box::new(directory))
        }
        Backend::MySql => {
            let server = MySql::start();
            (server.url(), Box::new(server))
        }
        Backend::Postgres => {
            let binary = postgres::server::binary().expect("PostgreSQL");
            let server = Postgres::start(&binary, Duration::ZERO);
            (server.url(), Box::new(server))
        }
        #[cfg(feature = "etcd")]
        Backend::Etcd => {
            let members = crate::support::etcd::Etcds::with_args(3, &[]);
            (members.urls().join(",").replace("http://", "etcd://"), Box::new(members))
        }
        Backend::Redis => {
            let server = Server::start();
            (server.url(), Box::new(server))
        }
    }
}

/// Acquires one task's share of the locks until `end`. Returns each with the time of its grant.
async fn acquire_share(locker: Locker, task: usize, end: Instant) -> Vec<(Instant, LockGuard)> {
    let mut grants = Vec::new();
    for index in (task..LOCKS).step_by(TASKS) {
        let name = format!("devices:{index}");
        let Ok(result) = timeout_at(end, locker.acquire(&name)).await else { break };
        // A lock whose acquisition fails counts as not granted.
        if let Ok(guard) = result {
            grants.push((Instant::now(), guard));
        }
    }
    grants
}
