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

#[path = "../support/mod.rs"]
mod support;
#[path = "../support/logs.rs"]
mod logs;

mod runtime;
mod backend;
mod client;
mod fenced;
mod manual;
