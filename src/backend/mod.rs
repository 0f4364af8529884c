//! The backends that hold locks.

pub(crate) mod heartbeat;
pub(crate) mod limits;
pub(crate) mod status;
pub(crate) mod telemetry;
mod status_sender;
pub(crate) mod usage;
pub(crate) mod loss;
mod abandoned;
mod relogin;
pub(crate) mod certificate_advice;
pub(crate) mod interface;
mod batches;
#[cfg(feature = "cli")]
pub(crate) mod admit;
pub(crate) mod redis;
mod leased;
pub mod store;
pub(crate) mod generic;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
