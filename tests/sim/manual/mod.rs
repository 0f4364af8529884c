//! The scenarios that the manual describes.

mod assumptions;
mod cache;
mod clock_jump;
mod deployment;
mod election;
mod examples;
mod leader;
mod matrix;
#[cfg(feature = "cron")]
mod nightly_job;
mod one_time_job;
mod partitions;
mod readme;
mod retries;
mod standby;
