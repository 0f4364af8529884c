//! Gives three libraries the same faults on real servers, and counts what goes wrong.
//!
//! Each trial is a child process with its own servers, which the libraries share under different lock
//! names. A [`script`] injects the fault while [`client`]s update a counter, and their [`history`]
//! shows overlaps and lost updates.

mod client;
mod history;
mod script;

use std::{
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use self::history::Outcome;
pub use self::{client::LIMIT, script::Fault};
use crate::{
    child::Running,
    dataset::{Dataset, Metric},
    locker::Kind,
    plan::Plan,
    uncontended::count,
};

pub const NAME: &str = "faults";
pub const KINDS: [Kind; 3] = [Kind::Ours, Kind::Rslock, Kind::Distributed];

/// 1 for a trial in which two clients were in their critical sections at once.
pub const OVERLAP: Metric = Metric::new("overlap", "");
pub const LOST: Metric = Metric::new("lost updates", "");
pub const LOST_BEHIND_FENCE: Metric = Metric::new("lost updates behind a fence", "");
pub const FAILED: Metric = Metric::new("failed updates", "");
pub const OUTAGE: Metric = Metric::new("longest wait", "s");

/// Most trials are nearly idle, but contending clients are not.
const CONCURRENT_TRIALS: usize = 60;
const CONCURRENT_CONTESTS: usize = 8;
/// Spreads the starts of the servers.
const STAGGER: Duration = Duration::from_millis(200);

type Cell = (Fault, usize);

/// Returns each fault with each number of nodes to which it applies.
pub fn cells() -> Vec<Cell> {
    let all = Fault::ALL.into_iter().flat_map(|fault| [(fault, 1), (fault, 3)]);
    all.filter(|(fault, nodes)| *nodes > 1 || !fault.needs_quorum()).collect()
}

pub fn setting((fault, nodes): Cell) -> String {
    format!("{}, {}", fault.description(), count(nodes, "node"))
}

pub fn run(plan: Plan, data: &mut Dataset) {
    let trials = plan.settings(&cells()).repeat(plan.pick(20, 1));
    let (contests, others): (Vec<_>, Vec<_>) =
        trials.into_iter().partition(|(fault, _)| *fault == Fault::Contention);

    let data = Mutex::new(data);
    run_concurrently(&others, CONCURRENT_TRIALS, &data);
    run_concurrently(&contests, CONCURRENT_CONTESTS, &data);
}

fn run_concurrently(trials: &[Cell], concurrency: usize, data: &Mutex<&mut Dataset>) {
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..concurrency.min(trials.len()) {
            scope.spawn(|| {
                while let Some(cell) = trials.get(next.fetch_add(1, Relaxed)) {
                    let outcomes = run_in_child(*cell);
                    record(&mut data.lock().expect("no panic"), *cell, &outcomes);
                }
            });
            thread::sleep(STAGGER);
        }
    });
}

fn run_in_child((fault, nodes): Cell) -> [Outcome; KINDS.len()] {
    let line = Running::start(&["trial", fault.description(), &nodes.to_string()]).line();
    serde_json::from_str(&line).expect("an outcome for each library")
}

fn record(data: &mut Dataset, cell: Cell, outcomes: &[Outcome]) {
    let row = setting(cell);
    for (kind, outcome) in KINDS.into_iter().zip(outcomes) {
        data.add(NAME, &row, OVERLAP, kind, f64::from(outcome.has_overlap));
        data.add(NAME, &row, LOST, kind, outcome.lost as f64);
        data.add(NAME, &row, LOST_BEHIND_FENCE, kind, outcome.lost_behind_fence as f64);
        data.add(NAME, &row, FAILED, kind, outcome.failed as f64);
        data.add(NAME, &row, OUTAGE, kind, outcome.longest_wait.as_secs_f64());
    }
}

/// Child entry point.
pub fn child_trial(arguments: &[&str]) {
    let [fault, nodes] = arguments else { panic!("{arguments:?}") };
    let fault = Fault::ALL.into_iter().find(|known| known.description() == *fault);
    let outcomes = script::run(fault.expect("a fault"), nodes.parse().expect("a number"));
    println!("{}", serde_json::to_string(&outcomes).expect("plain data"));
}
