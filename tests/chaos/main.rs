//! The fault search on real servers and client processes. `quorumlock::conformance::chaos` has the
//! workload and the checker, and `deployments` has the servers and their faults.
//!
//! Run `cargo test --all-features --test chaos`, optionally with the variables in `settings.rs`.
//! The same executable also runs as the clients. On real servers, a seed repeats only the plan.
//!
//! Diagnose every violation. Fix one that contradicts the guarantees, and count the others in
//! `findings.md`. Keep one small history per limit in `failures`. It must fail exactly while its seed
//! is listed in the findings.
//!
//! A client that has to wait for a core records that as a stall, which excuses outages. A schedule
//! with many such stalls is inconclusive and is repeated alone. A search of at least 1,000
//! simulated schedules or 30 minutes fails if a fault or an outcome never occurred.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::wildcard_enum_match_arm,
    clippy::wildcard_imports,
    reason = "tests may panic and print progress"
)]

#[cfg(target_os = "linux")]
#[path = "."]
mod linux {
    #[path = "simulated/planting.rs"]
    pub(crate) mod planting;

    pub(crate) mod bank;
    pub(crate) mod worker;
    pub(crate) mod processes;
    pub(crate) mod network;
    pub(crate) mod deployments;
    pub(crate) mod settings;
    pub(crate) mod page;
    pub(crate) mod results;
    pub(crate) mod report;
    pub(crate) mod saved;
    pub(crate) mod search;
}

use std::process::ExitCode;

#[cfg(target_os = "linux")]
use {linux::*, test_support as support};

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    if std::env::args().nth(1).is_some_and(|argument| argument == worker::ARGUMENT) {
        return worker::main(async |_| ());
    }
    let run = |settings: settings::Settings| {
        let report = report::Report::new(&settings)?;
        match &settings.history {
            Some(path) => saved::check(path, &report)?,
            None => search::run(&settings, &report)?,
        }
        report.finish()
    };
    settings::Settings::read().and_then(run).unwrap_or_else(|error| {
        eprintln!("error: {error}");
        ExitCode::from(2)
    })
}

/// Timestamps and the pausing of processes use Linux-specific interfaces.
#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    println!("chaos: runs on Linux only");
    ExitCode::SUCCESS
}
