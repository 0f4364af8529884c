//! Leader election, with a closure or a handle, and for many partitions.

pub(crate) mod election;
pub(crate) mod campaign;
pub(crate) mod partitions;
