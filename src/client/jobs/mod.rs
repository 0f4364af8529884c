//! Jobs that run once or on a schedule, and their control.

#[cfg(feature = "cron")]
pub(crate) mod cron;
pub(crate) mod schedule;
pub(crate) mod job_status;
mod job_request;
mod history;
mod completion;
mod job_lock;
mod scheduler;
pub(crate) mod job_control;
pub(crate) mod once;
