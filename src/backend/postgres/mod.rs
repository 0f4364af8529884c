//! Locks on PostgreSQL: one expiring row for each lock, changed only by the functions in `schema/locks.sql`.
//!
//! A row has an owner, a token and an expiry time. The functions make every decision, using the
//! server's clock.
//!
//! The client sends each transaction as one message, so a frozen client cannot leave a transaction
//! open and block other clients. Grants, renewals and job records are committed durably. Releases
//! and queue entries are not durable, because losing them only delays a waiter.
//!
//! To detect data loss, each grant and renewal checks that the server's start time and the
//! database's object IDs are unchanged. It also checks that a row in an unlogged table still
//! exists, because a crash empties such tables. If either check fails, the SQL functions determine
//! the cause.

mod sql;
pub(crate) mod libpq;
mod connection;
mod negotiation;
pub(crate) mod connector;
mod abandoned;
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
