//! Counts the instructions per pair on the server and on the client, with callgrind.
//!
//! Unlike a time, a count is independent of the machine's load, provided that the program does the
//! same work in each run:
//!
//! 1. Only the measured process runs under [`callgrind`], which counts between two boundaries and
//!    so excludes startup, connection and warm-up.
//! 2. The [`client`] runs a fixed number of pairs.
//! 3. Its threads and the server run in [`lockstep`], so batch sizes do not depend on timing. The
//!    clients of a [`quorum`] use a [`network`] that also fixes the order of their messages.
//! 4. A run with a pair slow enough to trigger a timeout is repeated.

use std::{
    env,
    path::PathBuf,
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

use self::row::{
    Row,
    Setup::{Evicting, Quorum, Readers, Single},
};
use crate::{
    dataset::{Dataset, Metric},
    locker::Kind,
    plan::Plan,
    previous,
    support::process::find_on_path,
};

mod callgrind;
pub mod client;
mod proxy;
mod lockstep;
mod network;
pub mod quorum;
pub mod readers;
mod row;
mod server;

pub const NAME: &str = "counts";
pub const SECOND_ROUNDS: Metric = Metric::new("acquisitions with a second round", "%");
pub const INSTRUCTIONS: Metric = Metric::new("thousands of instructions per pair", "");

pub const SERVER_SINGLE: Row = Row::server("server, 1 task", Single, 1);
pub const SERVER_BATCHED: Row = Row::server("server, batches of 32", Single, 32);
pub const EVICTING_SINGLE: Row = Row::server("server, volatile-lru, 1 task", Evicting, 1);
pub const EVICTING_BATCHED: Row = Row::server("server, volatile-lru, 64 tasks", Evicting, 64);
pub const FOUR_CLIENTS: Row =
    Row::server("server, 3 nodes, 4 clients, 64 tasks", Quorum { clients: 4 }, 64);
pub const CLIENT_BATCHED: Row = Row::client("client, 64 tasks", Single, 64);

const ROWS: &[Row] = &[
    SERVER_SINGLE,
    SERVER_BATCHED,
    Row::server("server, 64 tasks", Single, 64),
    EVICTING_SINGLE,
    EVICTING_BATCHED,
    Row::server("server, 3 nodes, 1 client, 64 tasks", Quorum { clients: 1 }, 64),
    FOUR_CLIENTS,
    Row::server("server, 1 task, no other readers", Readers { others: 0 }, 1),
    Row::server("server, 1 task, 1 other reader", Readers { others: 1 }, 1),
    Row::server("server, 1 task, 8 other readers", Readers { others: 8 }, 1),
    Row::server("server, 1 task, 64 other readers", Readers { others: 64 }, 1),
    Row::server("server, 1 task, 400 other readers", Readers { others: 400 }, 1),
    Row::client("client, 1 task", Single, 1),
    CLIENT_BATCHED,
    Row::client("client, 3 nodes, 64 tasks", Quorum { clients: 1 }, 64),
];

pub fn run(plan: Plan, data: &mut Dataset) {
    if find_on_path("valgrind").is_none() {
        eprintln!("skipping the counts scenario, which requires valgrind on the PATH");
        return;
    }
    let cells: Vec<_> = rows(plan)
        .into_iter()
        .flat_map(|row| row.kinds(plan).iter().map(move |kind| (row, *kind, OnceLock::new())))
        .filter(|(_, kind, _)| previous::resolve(*kind).is_some())
        .collect();
    let directory = directory();
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((row, kind, count)) = cells.get(next.fetch_add(1, Relaxed)) {
                    count.get_or_init(|| row.count(*kind, &directory));
                }
            });
        }
    });
    for (row, kind, count) in cells {
        let count = count.into_inner().expect("a count");
        data.add(NAME, row.name, INSTRUCTIONS, kind, count.instructions_per_pair / 1e3);
        if kind == Kind::Ours && row.is_quorum() {
            data.add(NAME, row.name, SECOND_ROUNDS, kind, 100.0 * count.raised_share);
        }
    }
    println!("wrote callgrind's profiles to {}", directory.display());
}

/// Returns `callgrind` in Cargo's target directory.
fn directory() -> PathBuf {
    let program = env::current_exe().expect("this program");
    program.ancestors().nth(2).expect("the target directory").join("callgrind")
}

/// Returns the rows whose name contains the variable `ROWS`, or by default those of the plan.
fn rows(plan: Plan) -> Vec<Row> {
    let Ok(filter) = env::var("ROWS") else { return plan.settings(ROWS).to_vec() };
    let rows: Vec<_> = ROWS.iter().copied().filter(|row| row.name.contains(&filter)).collect();
    assert!(!rows.is_empty(), "no row of {NAME} contains {filter:?}; change or unset ROWS");
    rows
}
