//! The public client, its guards, and the recipes that are built on them.

mod held_locks;
pub(crate) mod guard;
pub(crate) mod fenced_guard;
mod background;
mod startup;
mod poller;
pub(crate) mod loss_cause;
mod slots;
mod completion;
mod unless_held;
pub(crate) mod builder;

// The page of `Locker` lists its methods in the order of these modules.
mod constructors;
pub(crate) mod run;
pub(crate) mod locker;
pub(crate) mod election;
pub(crate) mod campaign;
mod tickets;
mod watch;
mod scheduler;
pub(crate) mod job_control;
pub(crate) mod once;
mod semaphore;
mod read_write;
pub(crate) mod multi;
pub(crate) mod readiness;
pub(crate) mod admin;
#[cfg(feature = "conformance")]
pub mod conformance;
