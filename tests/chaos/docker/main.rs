//! The program behind `docker/chaos`: one schedule of the fault search on five containers.
//!
//! It has the workload, client processes and checker of `tests/chaos`, but its faults follow a
//! [script], and it needs no optional feature. A sixth container stores two ledgers: the workload's,
//! and one under [rslock](redlock).
//!
//! `SEED` selects the workload's random choices. `CHAOS_RESULTS=1` copies the timeline to `docs`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "tests may panic and print progress"
)]

#[path = "../bank.rs"]
mod bank;
#[path = "../worker.rs"]
mod worker;
#[path = "../processes.rs"]
mod processes;
#[path = "../deployments/redis/docker.rs"]
mod docker;
#[path = "../deployments/redis/node.rs"]
#[allow(dead_code, reason = "the script uses only some faults")]
mod node;

mod quorum;
mod redlock;
mod script;
mod verdict;

use std::{
    env, fs,
    hash::{BuildHasher, RandomState},
    path::Path,
    process::ExitCode,
    time::Duration,
};

use quorumlock::conformance::chaos::{self, Audit, History, Plan, Profile, Recipe};
use test_support as support;
use tokio::{
    runtime,
    signal::unix::{SignalKind, signal},
};

use self::{
    processes::Processes,
    quorum::{CLIENTS, NODES, Quorum},
};

fn main() -> ExitCode {
    if env::args().nth(1).is_some_and(|argument| argument == worker::ARGUMENT) {
        return worker::main(redlock::run);
    }

    let seed = match env::var("SEED") {
        Ok(seed) => seed.parse().expect("SEED must be a whole number"),
        Err(_) => RandomState::new().hash_one(0) % 1_000_000_000,
    };
    let plan = Plan {
        recipes: vec![Recipe::Probe, Recipe::Run, Recipe::TryAcquire, Recipe::Election],
        clients: CLIENTS,
        length: Duration::from_mins(2),
        pause: Duration::from_millis(200),
        ..Plan::draw(seed, &[])
    };
    // Keeps the ledgers contended. With pauses of 16 ms, two cores can starve the clients of CPU.
    let plan = plan.with_ledger(Duration::from_millis(40));
    let Some((mut history, redlock)) = run(&plan) else {
        println!("interrupted; the containers have been removed");
        return ExitCode::from(130);
    };

    history.record_commit();
    let findings = chaos::check(&history);
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("docker-chaos-{seed}.svg"));
    fs::write(&path, chaos::timeline(&history, &findings)).unwrap();
    fs::write(path.with_extension("jsonl"), history.to_json_lines()).unwrap();
    if env::var("CHAOS_RESULTS").is_ok_and(|value| value == "1") {
        let published = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/chaos-timeline.svg");
        fs::copy(&path, published).unwrap();
    }
    verdict::print(&history, &findings, &redlock, &path)
}

/// Returns the history and the audit of rslock's ledger, or `None` after SIGINT or SIGTERM.
/// The clients and the containers end when they are dropped.
fn run(plan: &Plan) -> Option<(History, Audit)> {
    let schedule = async {
        println!(
            "starting {NODES} Redis containers for the locks, one for the ledgers, and {CLIENTS} clients, with seed {}",
            plan.seed
        );
        let quorum = Quorum::start();
        let processes = Processes::new(|role| quorum.nodes_for(role), quorum.bank_url(), None);
        let profile = Profile::new("five Redis containers", NODES, plan.ttl);
        let history = chaos::run_script(profile, &processes, plan, async |stage| {
            script::run(&quorum, stage, plan.ttl).await;
        })
        .await;
        (history, redlock::audit(&quorum.bank_url()).await)
    };

    let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).unwrap();
        let mut terminate = signal(SignalKind::terminate()).unwrap();
        tokio::select! {
            biased;
            _ = interrupt.recv() => None,
            _ = terminate.recv() => None,
            result = Box::pin(schedule) => Some(result),
        }
    })
}
