//! Locks on etcd: a queue of keys for each lock, with one lease for each key.
//!
//! Each contender creates a key under the lock's prefix, and attaches it to an etcd lease. The key
//! with the lowest create revision holds the lock, and that revision is the fencing token. Each
//! waiter watches the preceding contender's key, so a release wakes only one waiter.
//!
//! Keys are never reused, so a delayed release cannot delete a later acquisition.
//!
//! A lease keep-alive bypasses Raft, so it can succeed on a deposed leader or after the key is
//! gone. Each renewal therefore also checks the key with a linearizable read. To rule out a deposed
//! leader, the keep-alive and the read must report the same Raft term. In a new term, the key
//! [moves](transfer) to a new lease.

mod keys;
mod readers;
mod dispatcher;
mod anonymous;
#[cfg(feature = "rustls")]
pub(crate) mod tls;
mod channel;
pub(crate) mod endpoint;
mod cluster;
mod member;
mod timing;
mod members;
mod rounds;
mod comparison;
mod quota;
mod monitor;
mod confirmation;
mod transfer;
mod lease;
mod session;
mod queue;
mod rounding;
mod records;
mod tickets;
mod held;
mod admin;
mod revocation;
mod poll;
pub(crate) mod backend;
