//! Administrative operations on one node. They bypass the driver, so they work without admission or
//! a quorum.

use std::time::Duration;

use futures::future::BoxFuture;

use super::marker::FleetKeys;
use crate::{
    backend::interface::Pending,
    types::{diagnosis::Diagnosis, node::NodeFailure, resource::Key},
};

/// A lock's key on one node.
pub(crate) struct StoredLock {
    /// The value, or its digest if it is long or binary. `None` if the key is not a string.
    pub(crate) value: Option<String>,
    pub(crate) remaining: Duration,
    pub(crate) waiters: Option<usize>,
}

pub(crate) trait Admin: Send + Sync {
    /// Reads each pair of a lock's key and its queue's key.
    fn read_locks<'a>(
        &'a self,
        keys: &'a [[Key; 2]],
    ) -> Pending<'a, Vec<Option<StoredLock>>, NodeFailure>;

    /// Returns the rest of each key that starts with `prefix`.
    fn scan<'a>(&'a self, prefix: &'a Key) -> Pending<'a, Vec<String>, NodeFailure>;

    /// Deletes a key, unless it differs from the `expected` value or digest. Returns whether it was deleted.
    fn delete<'a>(
        &'a self,
        key: &'a Key,
        expected: Option<&'a str>,
    ) -> Pending<'a, bool, NodeFailure>;

    fn diagnose<'a>(&'a self, keys: &'a FleetKeys) -> BoxFuture<'a, Diagnosis>;

    /// Closes the connections that the driver does not own.
    fn disconnect(&self) {}
}
