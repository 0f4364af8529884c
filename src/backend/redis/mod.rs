//! Redlock on Redis and Valkey.

mod by_owner;
pub(crate) mod protocol;
pub(crate) mod safety;
pub(crate) mod wire;
pub(crate) mod link;
pub(crate) mod transport;
pub(crate) mod admission;
pub(crate) mod driver;
pub(crate) mod quorum;
mod records;
pub(crate) mod backend;
pub(crate) mod sharded;
#[cfg(feature = "cli")]
pub(crate) mod fleet;
