//! Test infrastructure: real servers, a fault-injecting proxy and server inspection.
//!
//! Servers and proxies use threads and blocking sockets, so they work on a current-thread runtime,
//! with a paused clock or without a runtime. They listen on 127.0.0.1, on ports chosen at run time,
//! and stop when dropped.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::missing_panics_doc,
    reason = "a failing test may panic"
)]
#![allow(clippy::disallowed_methods, reason = "these threads are real and live in real time")]
#![allow(
    missing_docs,
    missing_debug_implementations,
    unnameable_types,
    async_fn_in_trait,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    clippy::return_self_not_must_use,
    reason = "only this repository uses the crate"
)]

pub mod summary;
pub mod timing;
pub mod futures;
pub mod blocked;
pub mod seeds;
pub mod logs;
pub mod manual;
pub mod certificates;
pub mod cli;
pub mod quarantine;
pub mod admit;
pub mod own_releases;
pub mod headroom;
pub mod bursts;
pub mod load;
pub mod conformance;
pub mod sim_world;
pub mod interleave;
#[cfg(unix)]
mod servers;

#[cfg(unix)]
pub use servers::*;

use std::{
    thread,
    time::{Duration, Instant},
};

/// Waits until `cond` holds, and panics if it does not within `limit`.
///
/// `what` describes the condition in the timeout message.
#[track_caller]
pub fn eventually(what: &str, limit: Duration, cond: impl FnMut() -> bool) {
    assert!(holds_within(limit, cond), "timed out after {limit:?} waiting for {what}");
}

/// Whether `cond` comes to hold within `limit`.
pub fn holds_within(limit: Duration, mut cond: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    loop {
        // Check the deadline first, so that the condition is evaluated once more after it passes.
        let is_last = started.elapsed() >= limit;
        if cond() {
            return true;
        }
        if is_last {
            return false;
        }
        thread::sleep(timing::poll_interval(started.elapsed()));
    }
}
