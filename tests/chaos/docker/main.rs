//! The program behind `docker/chaos`: one schedule of the fault search on five containers.
//!
//! It has the workload, client processes and checker of `tests/chaos`, but its faults follow a
//! [script], and it needs no optional feature. `SEED` selects the workload's random choices.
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

#[path = "../../support/mod.rs"]
mod support;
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
mod script;
mod verdict;

use std::{
    env, fs,
    hash::{BuildHasher, RandomState},
    path::Path,
    process::ExitCode,
    time::Duration,
};

use quorumlock::conformance::chaos::{self, History, Plan, Profile, Recipe};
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
        return worker::main();
    }

    let seed = match env::var("SEED") {
        Ok(seed) => seed.parse().expect("SEED must be a whole number"),
        Err(_) => RandomState::new().hash_one(0) % 1_000_000_000,
    };
    let plan = Plan {
        recipes: vec![Recipe::Probe, Recipe::Run, Recipe::TryAcquire, Recipe::Election],
        clients: CLIENTS,
        length: Duration::from_secs(120),
        pause: Duration::from_millis(200),
        ..Plan::draw(seed, &[])
    };
    let Some(history) = run(&plan) else {
        println!("interrupted; the containers have been removed");
        return ExitCode::from(130);
    };

    let findings = chaos::check(&history);
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("docker-chaos-{seed}.svg"));
    fs::write(&path, chaos::timeline(&history, &findings)).unwrap();
    fs::write(path.with_extension("jsonl"), history.to_json_lines()).unwrap();
    verdict::print(&history, &findings, &path)
}

/// Returns `None` after SIGINT or SIGTERM. The clients and the containers end when they are dropped.
fn run(plan: &Plan) -> Option<History> {
    let schedule = async {
        println!(
            "starting {NODES} Redis containers and {CLIENTS} clients, with seed {}",
            plan.seed
        );
        let quorum = Quorum::start();
        let processes = Processes::new(|role| quorum.nodes_for(role), None);
        let profile = Profile::new("five Redis containers", NODES, plan.ttl);
        chaos::run_script(profile, &processes, plan, async |stage| {
            script::run(&quorum, stage, plan.ttl).await;
        })
        .await
    };

    let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).unwrap();
        let mut terminate = signal(SignalKind::terminate()).unwrap();
        tokio::select! {
            biased;
            _ = interrupt.recv() => None,
            _ = terminate.recv() => None,
            history = Box::pin(schedule) => Some(history),
        }
    })
}
