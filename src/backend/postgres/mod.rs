//! Locks on PostgreSQL: one expiring row for each lock, changed only by the functions in `schema/locks.sql`.

mod sql;
pub(crate) mod libpq;
mod connection;
mod negotiation;
pub(crate) mod connector;
mod abandoned;
mod pause;
mod pool;
mod replication;
pub(crate) mod schema;
pub(crate) mod quarantine;
mod monitor;
mod claims;
mod listener;
mod lease;
mod session;
mod tickets;
mod held;
mod acquire;
mod admin;
mod poll;
#[cfg(feature = "cli")]
pub(crate) mod admit;
pub(crate) mod backend;
