//! Scenarios on simulated Redis servers, in virtual time. The random fault search is in `tests/chaos/simulated`.
//!
//! Simulated nodes run the production Lua scripts, request encoder and reply parser on a model of the
//! Redis commands, which `tests/redis/backend/protocol/differential.rs` compares with a real server.
//! The simulation is single-threaded, and does not model RESP, TLS, key permissions or full memory.
//!
//! Seeds are fixed, so running a failed test again repeats its inputs. `PROPTEST_RNG_SEED` selects other
//! cases for the property tests. Searches are short in debug builds, and long in release builds.
//! `RUNS` sets the length of `script_search`, and `FROM` its first seed.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::unchecked_time_subtraction,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "tests may panic and print diagnostics"
)]

mod fixture;
mod processes;
mod types;
mod backend;
mod client;
mod manual;

use test_support::{self as support, logs};
