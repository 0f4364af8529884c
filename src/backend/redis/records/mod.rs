//! Job records, of which each node stores a copy.

pub(super) mod copies;
pub(super) mod restore;
