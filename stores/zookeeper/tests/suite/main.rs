//! Tests on ensembles of three real servers. `tests/run` finds or installs ZooKeeper.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    reason = "a test fails by panicking"
)]

mod support;
mod ensemble;
mod proxy;
mod contract;
mod failures;
mod access;
mod load;
