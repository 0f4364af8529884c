//! The backend that runs the lock protocol on any [`Store`](super::store::Store), which only keeps
//! entries. Its validity and renewal come from [`leased`](super::leased).
//!
//! 1. An acquisition reads the lock and its wait queue. If the lock is free or has expired, and it
//!    is this waiter's [`turn`], it writes its owner ID at the version that it read ([`attempt`]).
//!    The new version is the fencing token.
//! 2. A renewal rewrites the entry, and never shortens it ([`claim`]).
//! 3. A release writes an entry without a holder, so that delayed and duplicated writes conflict.
//!    After an unanswered write, the release goes to the version that this write expects. Only one
//!    of the two can apply, so the client never has to wait for the outcome ([`claim`]).
//! 4. Job records are separate entries, which the holder writes before it releases ([`records`]).
//! 5. One client per minute deletes the expired entries ([`monitor`]).
//! 6. Repeated attempts, releases and probes share a growing [pause](super::leased::outage).
//!
//! A lock expires one TTL after the last write to its entry. Either the store reports the entry's
//! age, or the client measures how long the version stays unchanged. Neither measurement can exceed
//! the real age, so a lock never expires early.
//!
//! [`readers`] share the lock's entry, each with its own expiry.
//!
//! Waiters queue under a separate key, where they cannot disturb renewals.
//! Mutual exclusion depends only on the lock's key. The queue only decides who tries first.

pub(crate) mod erased;
mod shares;
mod backlog;
mod slots;
mod holder;
mod readers;
mod calls;
mod monitor;
mod turn;
mod queue;
mod claim;
mod claims;
mod lease;
mod session;
mod records;
mod tickets;
mod held;
mod attempt;
mod pacing;
mod acquire;
mod admin;
mod poll;
pub(crate) mod backend;
