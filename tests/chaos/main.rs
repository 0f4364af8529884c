//! The fault search on real servers and client processes. `quorumlock::conformance::chaos` has the
//! workload and the checker, and [`deployments`] has the servers and their faults.
//!
//! Run `cargo test --all-features --test chaos`, optionally with the variables in [`settings`].
//! The same executable also runs as the clients.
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
    reason = "tests may panic and print progress"
)]

#[path = "../support/mod.rs"]
mod support;

mod worker;
mod processes;
mod network;
mod deployments;
mod settings;
mod search;

use std::process::ExitCode;

fn main() -> ExitCode {
    match std::env::args().nth(1) {
        Some(argument) if argument == worker::ARGUMENT => worker::main(),
        _ => search::main(&settings::Settings::read()),
    }
}
