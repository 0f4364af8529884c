//! Test infrastructure: real servers, a fault-injecting proxy and server inspection.
//!
//! Servers and proxies use threads and blocking sockets, so they work on a current-thread runtime,
//! with a paused clock or without a runtime. They listen on 127.0.0.1, on ports chosen at run time,
//! and stop when dropped.

#![allow(
    dead_code,
    unused_imports,
    unused_macros,
    reason = "each test crate uses the part it needs"
)]
#![allow(unreachable_pub, unnameable_types, reason = "test crates have no external users")]
#![allow(clippy::disallowed_methods, reason = "these threads are real and live in real time")]

mod resp;
pub mod process;
pub mod wall_clock;
mod server;
mod inspect;
mod fleet;
mod link;
mod traffic;
mod proxy;
pub mod deployment;
pub mod etcd;
pub mod mysql;
pub mod mock_sentinel;
pub mod futures;
pub mod timing;
pub mod checks;
pub mod headroom;
pub mod own_releases;
pub mod client;
pub mod acl;
pub mod twin;
pub mod admit;
pub mod conformance;
#[cfg(feature = "sim")]
pub mod sim_world;

pub use fleet::Fleet;
pub use proxy::Proxy;
pub use resp::{Conn, Reply};
pub use server::Server;
pub use twin::Twin;

use std::{
    thread,
    time::{Duration, Instant},
};

const POLL: Duration = Duration::from_millis(2);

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
