//! Jobs that run once or on a schedule, and their control.

mod completion;
mod job_lock;
mod scheduler;
pub(crate) mod job_control;
pub(crate) mod once;
