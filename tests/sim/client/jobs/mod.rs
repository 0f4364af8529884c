//! Jobs that run once, or on a schedule.

mod faults;
mod once;
mod scheduler;
mod tokens;
#[cfg(feature = "cron")]
mod cron_expressions;
