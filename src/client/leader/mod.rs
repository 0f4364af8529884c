//! Leader election, with a closure or a handle.

pub(crate) mod election;
pub(crate) mod campaign;
