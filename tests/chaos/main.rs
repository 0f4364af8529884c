//! Real masters, real clients in processes of their own, and a nemesis that breaks both by a seed.
//!
//! `cargo test --test chaos` runs two minutes of it; `CHAOS_SECONDS=` sets how long and `SEED=` what
//! happens. After each round of faults everything comes to rest, and then this must hold:
//!
//! 1. No two tasks believed at the same time that they held one lock, unless a clock jumped forward.
//! 2. A client whose release was confirmed was alone from its grant to its release, with the same exception.
//! 3. A lost lock stays lost, and its listeners are told.
//! 4. Every acquisition ends, every client gets every lock, and every node votes again, each within 15 s.
//! 5. 2 s later no key is left, except for those of killed clients, which go with their ttl.
//! 6. No call takes 3 s more than its limit, and no client ends by itself.
//!
//! One round of three breaks assumptions; then two holders are counted and are no failure.
//!
//! That is the safety scenario. The [`availability`] scenario follows it and runs about half as long.
//! `CHAOS_SCENARIO=safety` or `CHAOS_SCENARIO=availability` runs one of them for all of `CHAOS_SECONDS`.
//!
//! This program is also each of the client processes, and the one that clears up after it.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::unchecked_time_subtraction,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::as_conversions,
    clippy::cast_precision_loss,
    clippy::wildcard_enum_match_arm,
    reason = "a program that tests may panic, and says what it does"
)]

#[cfg(target_os = "linux")]
#[path = "../support/mod.rs"]
mod support;

#[cfg(target_os = "linux")]
mod clock;
#[cfg(target_os = "linux")]
mod event;
#[cfg(target_os = "linux")]
mod fault;
#[cfg(target_os = "linux")]
mod assumptions;
#[cfg(target_os = "linux")]
mod plan;
#[cfg(target_os = "linux")]
mod resource;
#[cfg(target_os = "linux")]
mod worker;
#[cfg(target_os = "linux")]
mod owner;
#[cfg(target_os = "linux")]
mod masters;
#[cfg(target_os = "linux")]
mod client;
#[cfg(target_os = "linux")]
mod nemesis;
#[cfg(target_os = "linux")]
mod judge;
#[cfg(target_os = "linux")]
mod selfcheck;
#[cfg(target_os = "linux")]
mod report;
#[cfg(target_os = "linux")]
mod run;
#[cfg(target_os = "linux")]
mod settings;
#[cfg(target_os = "linux")]
mod availability;

use std::process::ExitCode;

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["worker", seed, resource, client, urls, log] => {
            worker::main(client, seed, urls, resource, log)
        }
        [availability::worker::SUBCOMMAND, client, urls, log] => {
            availability::worker::main(client, urls, log)
        }
        ["clear-up", run] => owner::clear_up_after(run),
        _ => run_scenarios(settings::Settings::read()),
    }
}

#[cfg(target_os = "linux")]
fn run_scenarios(settings: settings::Settings) -> ExitCode {
    use settings::Scenario;

    match settings.scenario {
        Scenario::Safety => run::main(settings),
        Scenario::Availability => availability::main(settings.seed, settings.seconds),
        Scenario::Both => {
            let safety: ExitCode = run::main(settings);
            println!();
            let availability: ExitCode = availability::main(settings.seed, settings.seconds / 2);
            if safety == ExitCode::SUCCESS { availability } else { safety }
        }
    }
}

/// Processes are told apart, stamped and frozen by what Linux has for that.
#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    println!("chaos: runs on Linux only");
    ExitCode::SUCCESS
}
