//! Validity, renewal, retries and health for the backends in which a single reply grants or renews a lease: etcd,
//! PostgreSQL and [`generic`](super::generic). It is no backend itself, and sends no requests.

pub(super) mod outage;
pub(super) mod retries;
pub(super) mod timer;
pub(super) mod renewal;
pub(super) mod health;
pub(super) mod outcome;
#[cfg(any(feature = "etcd", feature = "postgres"))]
pub(super) mod attempts;
