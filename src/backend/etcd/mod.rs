//! Locks on etcd: a queue of keys for each lock, with one lease for each key.

mod keys;
mod dispatcher;
mod anonymous;
#[cfg(feature = "rustls")]
pub(crate) mod tls;
mod channel;
pub(crate) mod endpoint;
mod cluster;
mod member;
mod timing;
mod backoff;
mod members;
mod rounds;
mod comparison;
mod quota;
mod monitor;
mod confirmation;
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
