//! Counts the instructions per pair on the server and on the client, with callgrind.
//!
//! Unlike a time, a count is independent of the machine's load, provided that the program does the
//! same work in each run:
//!
//! 1. Only the measured process runs under [`callgrind`], which counts between two boundaries and
//!    so excludes startup, connection and warm-up.
//! 2. The [`client`] runs a fixed number of pairs.
//! 3. Its threads and the server run in [`lockstep`], so batch sizes do not depend on timing.
//! 4. A run with a pair slow enough to trigger a timeout is repeated.

use std::{
    env,
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use self::{callgrind::Profile, server::CountedServer};
use crate::{
    child::Running,
    dataset::{Dataset, Metric},
    locker::Kind,
    plan::Plan,
    support::{Server, process::find_on_path},
};

mod callgrind;
pub mod client;
mod lockstep;
mod server;

pub const NAME: &str = "counts";
pub const INSTRUCTIONS: Metric = Metric::new("thousands of instructions per pair", "");

pub const SERVER_SINGLE: Row = Row { name: "server, 1 task", side: Side::Server, tasks: 1 };
pub const SERVER_BATCHED: Row =
    Row { name: "server, batches of 32", side: Side::Server, tasks: 32 };
pub const CLIENT_SINGLE: Row = Row { name: "client, 1 task", side: Side::Client, tasks: 1 };
pub const CLIENT_BATCHED: Row = Row { name: "client, 64 tasks", side: Side::Client, tasks: 64 };

const ROWS: [Row; 4] = [SERVER_SINGLE, SERVER_BATCHED, CLIENT_SINGLE, CLIENT_BATCHED];
const KINDS: [Kind; 3] = [Kind::Ours, Kind::Rslock, Kind::Floor];

/// Minimizes the server's work that depends on elapsed time: periodic tasks and the slow log.
const SERVER_ARGUMENTS: [&str; 4] = ["--hz", "1", "--slowlog-log-slower-than", "-1"];
/// The default node timeout for one server.
const STALL: Duration = Duration::from_secs(1);
const ATTEMPTS: usize = 3;

#[derive(Clone, Copy)]
pub struct Row {
    pub name: &'static str,
    side: Side,
    tasks: usize,
}

/// The process that runs under callgrind.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Server,
    Client,
}

pub fn run(plan: Plan, data: &mut Dataset) {
    if find_on_path("valgrind").is_none() {
        eprintln!("skipping the counts scenario, which requires valgrind on the PATH");
        return;
    }
    // The baselines do not change with the library, and a shorter run would be less precise.
    let kinds = if plan == Plan::Quick { &KINDS[..1] } else { &KINDS };
    let cells: Vec<(Row, Kind, OnceLock<f64>)> = plan
        .settings(&ROWS)
        .iter()
        .flat_map(|row| kinds.iter().map(|kind| (*row, *kind, OnceLock::new())))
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
        data.add(NAME, row.name, INSTRUCTIONS, kind, count.into_inner().expect("a count") / 1e3);
    }
    println!("wrote callgrind's profiles to {}", directory.display());
}

/// Returns `callgrind` in Cargo's target directory.
fn directory() -> PathBuf {
    let program = env::current_exe().expect("this program");
    program.ancestors().nth(2).expect("the target directory").join("callgrind")
}

impl Row {
    /// Returns the instructions per pair, and saves the profile in `directory`.
    fn count(self, kind: Kind, directory: &Path) -> f64 {
        let side = if self.side == Side::Server { "server" } else { "client" };
        let file = directory.join(format!("{side}-{}-{kind}.out", self.tasks));
        for _ in 0..ATTEMPTS {
            let profile = Profile::new();
            let slowest = match self.side {
                Side::Server => self.profile_server(kind, &profile),
                Side::Client => self.profile_client(kind, &profile),
            };
            if slowest < STALL {
                let pairs = self.tasks * client::pairs_per_task(self.tasks);
                return profile.save(&file) as f64 / pairs as f64;
            }
            eprintln!("{NAME}, {}: a pair of {kind} stalled for {slowest:.1?}", self.name);
        }
        panic!("{NAME}, {}: {kind} stalled in {ATTEMPTS} runs; reduce the load", self.name)
    }

    /// Returns the duration of the slowest pair.
    fn profile_server(self, kind: Kind, profile: &Profile) -> Duration {
        let mut server = CountedServer::start(profile, &SERVER_ARGUMENTS);
        let tasks = self.tasks.to_string();
        let mut child = Running::start(&[client::MODE, kind.name(), &server.url(), &tasks]);
        child.ready();
        server.boundary();
        child.go();
        let slowest = client::slowest(&child.line());
        server.boundary();
        slowest
    }

    /// Returns the duration of the slowest pair.
    fn profile_client(self, kind: Kind, profile: &Profile) -> Duration {
        let server = Server::with_args(&SERVER_ARGUMENTS);
        let (tasks, pid) = (self.tasks.to_string(), server.pid().to_string());
        let program = env::current_exe().expect("this program");
        let command = profile.command(&program, client::BOUNDARY, Some(lockstep::FUNCTIONS));
        let mut child =
            Running::start_with(command, &[client::MODE, kind.name(), &server.url(), &tasks, &pid]);
        child.ready();
        child.go();
        client::slowest(&child.line())
    }
}
