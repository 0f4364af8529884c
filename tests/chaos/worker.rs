//! A client process. It reads a [`Start`] and then commands from stdin, and writes entries to stdout,
//! each as one line of JSON.

use std::{
    fs,
    io::{self, Write},
    process::ExitCode,
    rc::Rc,
    thread,
    time::Duration,
};

use futures::future::join;
use quorumlock::{
    Locker, LockerBuilder,
    conformance::chaos::{
        Entry, Event, Micros, Setting, micros,
        workload::{self, Host, Role},
    },
};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::{runtime, sync::mpsc::unbounded_channel, time::sleep};

use crate::bank::{LEDGER, RedisBank};

pub(crate) const ARGUMENT: &str = "worker";

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Start {
    pub(crate) role: Role,
    pub(crate) nodes: Nodes,
    /// The URL of the server that stores the ledger.
    pub(crate) bank: String,
    /// The [`clock`] at the start of the schedule.
    pub(crate) origin: Micros,
}

#[derive(Clone, Deserialize, Serialize)]
pub(crate) enum Nodes {
    Urls(String),
    /// The name and the URL of each Redis master.
    Named(Vec<(String, String)>),
}

/// Reads a clock that all processes share.
pub(crate) fn clock() -> Micros {
    micros(clock_gettime(ClockId::Monotonic).try_into().unwrap())
}

/// Runs the workload, and `beside` until that ends.
pub(crate) fn main(beside: impl AsyncFnOnce(Start)) -> ExitCode {
    let read_line = || io::stdin().lines().next()?.ok();
    let start: Start = serde_json::from_str(&read_line().unwrap()).unwrap();
    let Start { mut role, nodes, bank, origin } = start.clone();
    // On PostgreSQL, this is a setting of the database, and the builder rejects it.
    let is_postgres = matches!(&nodes, Nodes::Urls(urls) if urls.starts_with("postgres:"));
    if is_postgres && role.plan.setting == Setting::TrustDurability {
        role.plan.setting = Setting::Default;
    }
    let (sender, commands) = unbounded_channel();
    thread::spawn(move || {
        while let Some(line) = read_line() {
            sender.send(serde_json::from_str(&line).unwrap()).ok();
        }
    });
    let (client, now) = (role.id, move || clock() - origin);
    let bank = Rc::new(RedisBank::new(&bank, LEDGER, client));
    let host =
        Host { now: Box::new(now), append: Box::new(|entry| append(&entry)), bank: Some(bank) };
    let monitor = async {
        let (mut since, mut waited) = (now(), time_without_a_core());
        for second in 1..u32::MAX {
            sleep(Duration::from_secs(1)).await;
            let (at, total) = (now(), time_without_a_core());
            // On an overloaded machine, calls time out although no single delay is long.
            if total.saturating_sub(waited) > (at - since) / 2 {
                append(&Entry { at, client, event: Event::Stalled { since } });
            }
            if let Some(kib) = resident_kib().filter(|_| second % 5 == 0) {
                append(&Entry { at, client, event: Event::Memory(kib) });
            }
            (since, waited) = (at, total);
        }
    };
    // Like most services, so that the client renews on its I/O thread.
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.unwrap().block_on(async {
        let builder = builder(nodes, role.plan.setting);
        tokio::select! {
            () = workload::run(builder, role.clone(), host, commands) => {}
            _ = join(monitor, beside(start)) => {}
        }
    });
    ExitCode::SUCCESS
}

fn builder(nodes: Nodes, setting: Setting) -> LockerBuilder {
    match (nodes, setting) {
        #[cfg(all(feature = "mysql", feature = "sqlite"))]
        (Nodes::Urls(url), Setting::FromPool) => from_pool(&url),
        (Nodes::Urls(urls), _) => Locker::builder().urls(&urls),
        (Nodes::Named(nodes), _) => Locker::builder().named_nodes(nodes),
    }
}

#[cfg(all(feature = "mysql", feature = "sqlite"))]
fn from_pool(url: &str) -> LockerBuilder {
    use quorumlock::store::{MySqlStore, SqliteStore};
    use sqlx::{MySqlPool, SqlitePool};

    if url.starts_with("sqlite:") {
        let pool = SqlitePool::connect_lazy(&format!("{url}?mode=rwc")).unwrap();
        Locker::builder().store(SqliteStore::from_pool(pool))
    } else {
        Locker::builder().store(MySqlStore::from_pool(MySqlPool::connect_lazy(url).unwrap()))
    }
}

/// Writes the line at once, so that a kill cannot lose or split it.
fn append(entry: &Entry) {
    io::stdout().write_all((serde_json::to_string(entry).unwrap() + "\n").as_bytes()).ok();
}

/// Returns how long the threads of this process have waited for the scheduler in total.
fn time_without_a_core() -> Micros {
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let nanos = threads.filter_map(|thread| {
        let statistics = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        statistics.split(' ').nth(1)?.parse::<u64>().ok()
    });
    nanos.sum::<u64>() / 1_000
}

fn resident_kib() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    line.split_whitespace().next()?.parse().ok()
}
