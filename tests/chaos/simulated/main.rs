//! The fault search in virtual time, and the tests of its checker.
//!
//! `RUNS` sets the number of schedules, and `FROM` the first seed. `SEED` replays one schedule.
//! `LOG=debug` adds the clients' logs, and `TRACE=1` the simulator's messages.
//! `FAULT=a,b` draws only these faults. `DEPLOYMENT` selects `simulated-redis` or `simulated-store`.
//! `HISTORIES=dir` saves every history, so that `tests/chaos` can apply a changed checker to them.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::unchecked_time_subtraction,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::wildcard_enum_match_arm,
    reason = "tests may panic and print diagnostics"
)]

#[path = "../../stores/model.rs"]
#[allow(dead_code, reason = "the tests of the stores use the rest")]
mod model;

mod log;
mod processes;
mod redis;
mod store;
mod planting;
mod schedules;
mod ledger;
mod coverage;
mod checker;
mod overload;

use test_support as support;
