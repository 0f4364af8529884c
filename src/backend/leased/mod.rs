//! The parts shared by etcd and PostgreSQL, where a single reply grants or renews a lease.

pub(super) mod timer;
pub(super) mod renewal;
pub(super) mod health;
