//! The parts shared by etcd, PostgreSQL and stores, where a single reply grants or renews a lease.

pub(super) mod timer;
pub(super) mod renewal;
pub(super) mod health;
pub(super) mod outcome;
#[cfg(any(feature = "etcd", feature = "postgres"))]
pub(super) mod attempts;
