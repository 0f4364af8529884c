//! Thousands of schedules in virtual time, each a function of its seed.
//!
//! `SEED=123 cargo test --features sim --test sim replay -- --nocapture` replays one schedule and
//! prints its trace. `RUNS` sets the number of schedules and `FROM` the first seed.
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
    pub mod sim_world;
    pub mod timing;
}

/// Warning capture, shared with the Redis tests.
#[path = "../redis/warnings.rs"]
mod warnings;

mod conformance;
mod behaviours;
mod bootstrap;
mod holding;
mod assumptions;
mod waiting;
mod far;
mod availability;
mod failing_servers;
mod force_release;
mod late_renewals;
mod confirmation;
mod quarantine;
mod young_server;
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
mod workload_tickets;
mod read_write;
mod recipe;
mod raw_keys;
mod restarts;
mod restart_search;
mod eviction;
mod eviction_count;
mod ties;
mod token_order;
mod optional_commands;
mod nodes;
mod plan;
mod contended;
mod history;
mod workload;
mod run;
mod volume;
mod script_search;
mod routine;
mod regressions;
mod digest;
mod matrix;
