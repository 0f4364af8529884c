//! Scenarios on simulated Redis servers, in virtual time. The random fault search is in `tests/search`.
//!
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

/// Only the helpers that need no server, because the others are not portable.
#[path = "../support"]
#[allow(dead_code, unreachable_pub, reason = "as in `support/mod.rs`")]
mod support {
    pub mod admit;
    pub mod conformance;
    pub mod futures;
    pub mod seeds;
    pub mod sim_world;
    pub mod timing;
}

#[path = "../support/logs.rs"]
mod logs;

mod conformance;
mod behaviours;
mod bootstrap;
mod holding;
mod assumptions;
mod waiting;
mod far;
mod availability;
mod failing_servers;
mod reconnection;
mod time_limits;
mod force_release;
mod late_renewals;
mod confirmation;
mod quarantine;
mod young_server;
mod short_programs;
mod long_ttl;
mod jobs;
mod job_faults;
mod record_copying;
mod scheduler;
mod messages;
mod leading;
mod campaign;
mod guards;
mod lazy;
mod service;
mod several;
mod paused_calls;
mod permits;
mod permit_load;
mod mixed_load;
mod fast_paths;
mod tickets;
mod read_write;
mod raw_keys;
mod restarts;
mod eviction;
mod eviction_count;
mod ties;
mod own_attempts;
mod token_order;
mod optional_commands;
mod nodes;
mod script_search;
mod matrix;
