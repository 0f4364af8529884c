//! The public client, its guards, and the recipes that are built on them.

mod held_locks;
pub(crate) mod guard;
pub(crate) mod fenced_guard;
mod background;
mod slots;
pub(crate) mod locker;
pub(crate) mod readiness;
pub(crate) mod admin;
mod watch;
pub(crate) mod run;
pub(crate) mod with_lock;
mod completion;
pub(crate) mod once;
mod scheduler;
pub(crate) mod election;
pub(crate) mod multi;
mod semaphore;
mod read_write;
pub(crate) mod builder;
#[cfg(feature = "etcd")]
pub mod etcd;
