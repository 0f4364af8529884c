//! Real servers on loopback ports, started, frozen, killed and cut off by the tests themselves.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::disallowed_methods,
    reason = "a failing test may panic"
)]

mod runtime;
mod backend;
mod client;
mod fenced;
mod failover;
mod hosted;
mod manual;

use test_support::{self as support, logs};
