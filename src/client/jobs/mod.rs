//! Jobs that run once or on a schedule, and their control.

mod completion;
mod scheduler;
pub(crate) mod job_control;
pub(crate) mod once;
mod unless_held;
