//! Administrative operations on one node. They bypass the driver, so they work without admission or
//! a quorum.

use futures::future::BoxFuture;

use super::marker::FleetKeys;
use crate::{
    backend::interface::Pending,
    types::{diagnosis::Diagnosis, node::NodeFailure, resource::Key},
};

pub(crate) trait Admin: Send + Sync {
    /// Returns the rest of each key that starts with `prefix`.
    fn scan<'a>(&'a self, prefix: &'a Key) -> Pending<'a, Vec<String>, NodeFailure>;

    /// Deletes a key, unless it differs from the `expected` value. Returns whether it was deleted.
    fn delete<'a>(
        &'a self,
        key: &'a Key,
        expected: Option<&'a str>,
    ) -> Pending<'a, bool, NodeFailure>;

    fn diagnose<'a>(&'a self, keys: &'a FleetKeys) -> BoxFuture<'a, Diagnosis>;

    /// Closes the connections that the driver does not own.
    fn disconnect(&self) {}
}
