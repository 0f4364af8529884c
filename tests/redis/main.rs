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

mod failures;
mod cleanup;
mod reconnect;
mod conformance;
mod replies;
mod batching;
mod shortcuts;
mod fenced;
mod fenced_with_redis_crate;
#[cfg(feature = "sim")]
mod differential;
mod locking;
mod holding;
mod guards;
mod io_thread;
mod neighbours;
mod jobs;
mod waiting;
mod inputs;
mod connecting;
mod admission;
mod nodes;
mod acl;
mod recovery;
mod restarts;
mod eviction;
#[cfg(target_os = "linux")]
mod wall_clock;
mod fencing;
mod first_lock;
mod diagnostics;
mod unwritable;
mod protocol_v1;
mod raw_keys;
mod migration;
#[cfg(target_os = "linux")]
mod forking;
mod deployments;
mod kleppmann;
#[cfg(feature = "cli")]
mod command;
#[cfg(feature = "metrics")]
mod telemetry;
