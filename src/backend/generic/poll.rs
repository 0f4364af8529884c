//! The periodic reads of many jobs or locks, and the notifications that replace them in process.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{join_all, select_all},
};
use tokio::time::timeout;

use super::{
    calls::Class,
    readers::holders_of,
    session::{Listing, Session},
};
use crate::backend::{
    batches::{Read, ReadFailed, by_job},
    interface::{Change, PolledLock, RecordKind, States},
    store::Stored,
};

/// Some stores scan all their entries for a listing, so this many names are read one by one.
const MAX_SINGLE_READS: usize = 12;
/// A listing is cheaper than single reads while it returns at most this many entries per name.
const MAX_ENTRIES_PER_NAME: usize = 16;
/// How long the size of a listing is assumed to stay the same.
const LISTING_LIFETIME: Duration = Duration::from_mins(10);

impl Session {
    pub(super) async fn poll_jobs(&self, names: &[String]) -> Vec<Option<States>> {
        let reads = join_all(RecordKind::STATES.map(|kind| self.poll_entries(kind, names))).await;
        let records = RecordKind::STATES.into_iter().zip(reads).flat_map(|(kind, reads)| {
            reads.into_iter().map(move |read| {
                let entry = read?;
                Ok(entry.and_then(|stored| self.parse_record(kind, &stored)))
            })
        });
        by_job(records)
    }

    pub(super) async fn poll_locks(&self, names: &[String]) -> Vec<Option<PolledLock>> {
        let reads = self.poll_entries(RecordKind::Lock, names).await.into_iter();
        reads
            .map(|read| Some(PolledLock::of(read.ok()?.and_then(|lock| holders_of(&lock).pop()))))
            .collect()
    }

    /// Returns one read for each name.
    ///
    /// Many names are read with one listing of their common prefix, unless a recent listing
    /// returned too many other entries.
    async fn poll_entries(&self, kind: RecordKind, names: &[String]) -> Vec<Read<Stored>> {
        let now = self.calls.clock.now();
        let latest = self.listings.lock().get(kind.namespace()).copied();
        let expected_entries = match latest {
            Some(listing) if now.since(listing.at) < LISTING_LIFETIME => listing.entries,
            Some(_) | None => 0,
        };

        // One unreadable entry can fail a listing, so single reads follow a failure.
        if should_list(names.len(), expected_entries)
            && let Ok(entries) = self.entries(kind, common_prefix(names), self.calls.timeout).await
        {
            let listing = Listing { entries: entries.len(), at: now };
            self.listings.lock().insert(kind.namespace(), listing);
            return names.iter().map(|name| Ok(entries.get(name).cloned())).collect();
        }

        self.read_each(kind, names).await
    }

    /// Like [`poll_entries`](Self::poll_entries), but without a listing.
    async fn read_each(&self, kind: RecordKind, names: &[String]) -> Vec<Read<Stored>> {
        let mut reads = Vec::new();
        for batch in names.chunks(MAX_SINGLE_READS) {
            let results = join_all(batch.iter().map(|name| self.read_entry(kind, name))).await;
            // If a whole batch fails, assume that the store is down. More reads would only add to
            // its load.
            if results.iter().all(Result::is_err) {
                break;
            }
            reads.extend(results);
        }
        reads.resize(names.len(), Err(ReadFailed));
        reads
    }

    async fn read_entry(&self, kind: RecordKind, name: &str) -> Read<Stored> {
        let key = self.keys.of(kind, name);
        self.run(Class::Acquire, |store| async move { store.get(&key).await })
            .await
            .or(Err(ReadFailed))
    }

    /// Returns a future that resolves when an entry of `name`, of any of these `kinds`, may have
    /// changed.
    ///
    /// Returns `None` if the caller must poll. That includes every store outside this process,
    /// because its notifications can be lost.
    pub(super) async fn subscribe(&self, kinds: &[RecordKind], name: &str) -> Option<Change> {
        if !(self.calls.is_in_process() && self.calls.profile.has_notifications) {
            return None;
        }

        let mut changes = Vec::new();
        if !self.reports_changes(name) {
            // The store does not implement `changed` for single keys, so use its signal for a
            // change of any key.
            let signal = self.calls.profile.changes.as_ref()?;
            changes.push(signal.upgrade()?.next().boxed());
        }

        // An entry changes when it is written, and when it expires.
        for kind in kinds {
            let stored = self.read_entry(*kind, name).await.ok()?;
            let left = stored.as_ref().map(Stored::remaining).filter(|left| !left.is_zero());
            let calls = Arc::clone(&self.calls);
            let key = self.keys.of(*kind, name);
            changes.push(Box::pin(async move {
                let write = calls.changed(&key, stored.map(|stored| stored.version));
                match left {
                    Some(left) => timeout(left, write).await.unwrap_or_default(),
                    None => write.await,
                }
            }));
        }
        Some(select_all(changes).map(drop).boxed())
    }

    /// Whether `changed` resolves at once for a version that no key has. The default method does not.
    fn reports_changes(&self, name: &str) -> bool {
        let key = self.keys.of(RecordKind::Lock, name);
        self.calls.changed(&key, Some(u64::MAX)).now_or_never().is_some()
    }
}

/// `entries` is the size of the previous listing, which includes the entries of other clients.
fn should_list(names: usize, entries: usize) -> bool {
    names > MAX_SINGLE_READS && entries <= names.saturating_mul(MAX_ENTRIES_PER_NAME)
}

fn common_prefix(names: &[String]) -> &str {
    let mut prefix = names.first().map_or_default(String::as_str);
    for name in names {
        while !name.starts_with(prefix) {
            let mut rest = prefix.chars();
            rest.next_back();
            prefix = rest.as_str();
        }
    }
    prefix
}
