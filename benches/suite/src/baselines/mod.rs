//! Locks built directly on a server's own features, for comparison.

#[cfg(feature = "etcd")]
pub mod etcd;
pub mod postgres;
pub mod sqlx;
