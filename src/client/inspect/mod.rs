//! Observing and repairing locks and servers.

mod watch;
mod nodes;
pub(crate) mod readiness;
pub(crate) mod admin;
mod revoke;
#[cfg(feature = "cli")]
mod outages;
