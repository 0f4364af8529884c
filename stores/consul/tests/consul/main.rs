//! Tests on real Consul servers. `tests/run` finds or installs the binary.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    reason = "a test fails by panicking"
)]

mod server;
mod access;
mod cluster;
mod expiry;
mod failures;
mod latency;
mod resources;
mod sharing;
