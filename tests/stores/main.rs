//! The generic backend on a model store in virtual time, and the stores of this crate.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::unchecked_time_subtraction,
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a failing test may panic"
)]

#[cfg_attr(not(feature = "conformance"), allow(dead_code, reason = "only `broken` adds defects"))]
mod model;
#[cfg(feature = "conformance")]
mod directory;
#[cfg(feature = "conformance")]
mod broken;
mod protocol;
mod tickets;
mod waiting;
mod readers;
mod wrapper;
mod cleanup;
mod outages;
mod slow;
mod limited;
mod headroom;
mod bursts;
mod overload;
mod reserve;
mod slots;
mod ordinary;
mod memory;
mod polling;
mod job_writes;
#[cfg(all(
    feature = "conformance",
    any(all(feature = "mysql", feature = "server-tests"), feature = "sqlite")
))]
mod sql;
#[cfg(all(feature = "conformance", feature = "sqlite"))]
mod sqlite;
#[cfg(all(feature = "conformance", feature = "sqlite"))]
mod sqlite_loss;
#[cfg(all(feature = "conformance", feature = "mysql", feature = "server-tests"))]
mod mysql;
#[cfg(all(feature = "cli", feature = "mysql", feature = "server-tests", feature = "sqlite"))]
mod cli;
#[cfg(all(feature = "mysql", feature = "server-tests", feature = "sqlite"))]
mod withdrawals;

use test_support::{self as support, logs};
