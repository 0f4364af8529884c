//! The trait that a store implements.

use std::{future::pending, sync::Arc};

use futures::future::join_all;

use super::{
    entry::{Entry, Stored},
    error::Result,
    profile::{Health, Locality, Probe, Profile},
};

/// A key-value store with conditional writes, on which a [`Locker`](crate::Locker) can run.
///
/// Implement the four required methods with `async fn`, and pass the store to
/// [`LockerBuilder::store`](crate::LockerBuilder::store). The client provides expiry, renewal,
/// timeouts, retries, fair waiting and all recipes. The [module documentation](super) has an example.
///
/// # Contract
///
/// 1. `get`, `put` and `delete` are linearizable for each key. `list` includes every match that
///    exists throughout the call.
/// 2. A write applies only at the expected version. An update never recreates a deleted key.
/// 3. Every successful `put` returns a version below 2<sup>53</sup> and above all earlier versions
///    of that key, even after its deletion. The version that grants a lock is its fencing token.
///    The store itself may also raise a version, for example when it ends a lock.
/// 4. [`age`](Stored::age) never exceeds the time since that version's `put` was called. Subtract
///    any rounding and clock skew.
/// 5. Even a new client eventually finds an abandoned entry deleted, without a holder, or with an
///    `age` of at least its `ttl`.
/// 6. An entry survives for its `ttl`. A store that can lose writes changes its
///    [generation](Stored::epoch), and refuses a [lock](super::Kind::Lock) with a new holder until
///    the lost locks would have expired.
/// 7. Distinct UTF-8 keys of up to 2,048 bytes remain distinct, whichever characters they contain,
///    including NUL. Hash them if necessary, and store the original.
/// 8. An unknown outcome is [`Unavailable`](super::StoreError::Unavailable), never a conflict.
/// 9. Dropping a future leaves no transaction open. The client drops most calls after 3 s or a
///    longer `node_timeout`, a renewal after up to 30 s, and a `list` or `sweep` after up to 50 s.
///
/// The `conformance` feature checks these rules. Methods that are added later will have defaults.
pub trait Store: Send + Sync + 'static {
    /// Reads the latest entry of a key, even if it has expired.
    fn get(&self, key: &str) -> impl Future<Output = Result<Option<Stored>>> + Send;

    /// Writes an entry if the key has the `expected` version, where `None` means absent.
    ///
    /// Returns the new version, or `None` on a conflict.
    fn put(
        &self,
        key: &str,
        expected: Option<u64>,
        entry: &Entry,
    ) -> impl Future<Output = Result<Option<u64>>> + Send;

    /// A [`put`](Self::put) that renews or detaches a held lock. The same rules apply, and the
    /// default calls `put`.
    ///
    /// Override it to serve renewals first if calls compete for a few connections. A store that wraps
    /// another should forward it.
    fn put_renewal(
        &self,
        key: &str,
        expected: u64,
        entry: &Entry,
    ) -> impl Future<Output = Result<Option<u64>>> + Send {
        self.put(key, Some(expected), entry)
    }

    /// Deletes a key if it has the `expected` version. Returns whether it did.
    fn delete(&self, key: &str, expected: u64) -> impl Future<Output = Result<bool>> + Send;

    /// Returns the entries whose keys start with the text `prefix`, in any order.
    fn list(&self, prefix: &str) -> impl Future<Output = Result<Vec<(String, Stored)>>> + Send;

    /// Resolves when the key may no longer have the version `seen`, where `None` means absent.
    ///
    /// This only shortens a waiter's polling, so it may resolve early. Each waiter has one or two
    /// calls pending, which [`Profile::concurrency`] does not limit. The default never resolves.
    fn changed(&self, key: &str, seen: Option<u64>) -> impl Future<Output = ()> + Send {
        let _ = (key, seen);
        pending()
    }

    /// Deletes the expired entries under `prefix`, and optionally other expired entries.
    ///
    /// An entry that is rewritten meanwhile must stay, and the versions of a deleted key must keep
    /// increasing (rules 2 and 3 of the contract). One client calls this each minute. It cancels a
    /// call after 50 s, and then calls again at once.
    ///
    /// The default lists all entries, so override it if the store can find the expired ones
    /// directly.
    fn sweep(&self, prefix: &str) -> impl Future<Output = Result<()>> + Send {
        async move {
            let mut expired = self.list(prefix).await?;
            expired.retain(|(_, stored)| stored.remaining().is_zero());

            let mut first_error = None;
            for batch in expired.chunks(self.profile().concurrency.max(1)) {
                let mut deletions = Vec::new();
                for (key, stored) in batch {
                    deletions.push(self.delete(key, stored.version));
                }
                let results = join_all(deletions).await;

                // Stop only if a whole batch of several keys fails, so that one key cannot block
                // the sweep.
                let is_failing = results.len() > 1 && results.iter().all(Result::is_err);
                if first_error.is_none() {
                    first_error = results.into_iter().find_map(Result::err);
                }
                if is_failing {
                    break;
                }
            }
            first_error.map_or(Ok(()), Err)
        }
    }

    /// Prepares the store if necessary, and checks whether it would grant a lock.
    ///
    /// A client probes before its first call, after a failed call, and every 5 s. The result becomes
    /// its [`NodeState`](crate::NodeState), so return the error that an acquisition would get. The
    /// default reads one key, so it detects neither a read-only store nor a quarantine.
    ///
    /// While calls keep failing, probes are up to 2.5 s apart. After a failed `put`, the client follows
    /// each successful probe with a `put` of its own below `probe/`, until one succeeds.
    fn probe(&self, probe: &Probe) -> impl Future<Output = Result<Health>> + Send {
        async move { self.get(&format!("{}probe/", probe.prefix)).await.map(|_| Health::default()) }
    }

    /// Returns the store's name and fixed properties.
    fn profile(&self) -> Profile {
        Profile::new("store")
    }

    /// Closes the connections that only this value uses, at the end of
    /// [`Locker::shutdown`](crate::Locker::shutdown). The default does nothing.
    fn close(&self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// Shares one store between clients. The shutdown of a client does not close it.
///
/// The store is called on the application's runtime, because a client's dedicated thread ends with that client.
impl<S: Store> Store for Arc<S> {
    fn get(&self, key: &str) -> impl Future<Output = Result<Option<Stored>>> + Send {
        S::get(self, key)
    }

    fn put(
        &self,
        key: &str,
        expected: Option<u64>,
        entry: &Entry,
    ) -> impl Future<Output = Result<Option<u64>>> + Send {
        S::put(self, key, expected, entry)
    }

    fn put_renewal(
        &self,
        key: &str,
        expected: u64,
        entry: &Entry,
    ) -> impl Future<Output = Result<Option<u64>>> + Send {
        S::put_renewal(self, key, expected, entry)
    }

    fn delete(&self, key: &str, expected: u64) -> impl Future<Output = Result<bool>> + Send {
        S::delete(self, key, expected)
    }

    fn list(&self, prefix: &str) -> impl Future<Output = Result<Vec<(String, Stored)>>> + Send {
        S::list(self, prefix)
    }

    fn changed(&self, key: &str, seen: Option<u64>) -> impl Future<Output = ()> + Send {
        S::changed(self, key, seen)
    }

    fn sweep(&self, prefix: &str) -> impl Future<Output = Result<()>> + Send {
        S::sweep(self, prefix)
    }

    fn probe(&self, probe: &Probe) -> impl Future<Output = Result<Health>> + Send {
        S::probe(self, probe)
    }

    fn profile(&self) -> Profile {
        let mut profile = S::profile(self);
        if profile.locality == Locality::Private {
            profile.locality = Locality::Shared;
        }
        profile
    }
}
