//! Acquisition, renewal and release on a majority of the nodes.

mod failures;
mod fencing;
mod lease;
mod locking;
mod waiting;
