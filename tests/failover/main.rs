//! Failovers, address changes and slot migrations on real Sentinel and Cluster deployments.
//!
//! Test bodies block while they control servers. They use the multi-threaded runtime so that the
//! clients' background tasks keep running.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::disallowed_methods,
    reason = "a failing test may panic"
)]

mod client;
mod load;
mod acl;
mod address_reuse;
mod sentinel;
mod cluster;
mod data_loss;
mod migration;
mod sharding;
mod fence;

use test_support::{self as support, logs};
