//! Administrative operations on one node. They bypass the driver, so they work without admission or
//! a quorum.

use std::{collections::BTreeSet, time::Duration};

use futures::{TryFutureExt, TryStreamExt, future::BoxFuture, stream::BoxStream};

use super::marker::FleetKeys;
use crate::{
    backend::interface::Pending,
    types::{Diagnosis, Key, NodeFailure},
};

/// A lock's key on one node.
pub(crate) struct StoredLock {
    /// The value, or its digest if it is long or binary. `None` if the key is not a string.
    pub(crate) value: Option<String>,
    pub(crate) remaining: Duration,
    pub(crate) waiters: Option<usize>,
}

/// The cursor that starts a scan, and that its last page returns.
pub(crate) const SCAN_START: &str = "0";

/// One reply to `SCAN`.
pub(crate) struct Page {
    /// The rest of each key that starts with the prefix.
    pub(crate) names: Vec<String>,
    /// Continues the scan on any connection to the same server process. `None` on the last page.
    pub(crate) next: Option<String>,
}

pub(crate) trait Admin: Send + Sync {
    /// Sets the fleet's keys, for operations that precede the first inspection.
    fn set_keys(&self, _: &FleetKeys) {}

    /// Reads each pair of a lock's key and its queue's key.
    fn read_locks<'a>(
        &'a self,
        keys: &'a [[Key; 2]],
    ) -> Pending<'a, Vec<Option<StoredLock>>, NodeFailure>;

    /// Returns the rest of each key that starts with `prefix`.
    fn scan<'a>(&'a self, prefix: &'a Key) -> Pending<'a, Vec<String>, NodeFailure> {
        let names =
            self.pages(prefix, SCAN_START.to_owned()).map_ok(|page| page.names).try_concat();
        // A key can be on several pages.
        Box::pin(names.map_ok(|names| BTreeSet::from_iter(names).into_iter().collect()))
    }

    /// Scans for the keys that start with `prefix`, from `cursor` on. Ends after an error.
    fn pages<'a>(
        &'a self,
        prefix: &'a Key,
        cursor: String,
    ) -> BoxStream<'a, Result<Page, NodeFailure>>;

    /// Deletes a key, unless it differs from the `expected` value or digest. Returns whether it was deleted.
    fn delete<'a>(
        &'a self,
        key: &'a Key,
        expected: Option<&'a str>,
    ) -> Pending<'a, bool, NodeFailure>;

    /// Replaces the `expected` value of a lock with `revoked`, and keeps its TTL. Returns whether the
    /// lock now has that value. If the owner of `expected` is a reader, only its entry is replaced, or
    /// removed if `revoked` is empty.
    fn revoke<'a>(
        &'a self,
        key: &'a Key,
        expected: &'a str,
        revoked: &'a str,
    ) -> Pending<'a, bool, NodeFailure>;

    /// Tries to make the first waiter in `queue` repeat its request.
    fn wake<'a>(&'a self, queue: &'a Key) -> BoxFuture<'a, ()>;

    fn diagnose<'a>(&'a self, keys: &'a FleetKeys) -> BoxFuture<'a, Diagnosis>;

    /// Closes the connections that the driver does not own.
    fn disconnect(&self) {}
}
