//! Checks the rules of [`Store`] that only concurrent calls can break.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use futures::{FutureExt, future::BoxFuture};

use super::{
    contract::{Subject, read, record},
    runner::{Case, cases},
    threads::{Step, race},
};
use crate::store::{Store, StoreError};

const THREADS: usize = 4;

impl<S: Store> Subject<S> {
    /// These cases saturate the store, so each runs alone.
    pub(super) const RACES: &[Case<Self>] = cases![
        rule_1_concurrent_updates_are_serialized,
        rule_1_reads_see_whole_writes,
        rule_3_concurrent_creations_are_ordered
    ];

    /// Gives each thread its own connection.
    async fn threads<T>(&self, count: usize, step: Step<S, T>) -> Vec<(S, Step<S, T>)> {
        let mut threads = Vec::new();
        for _ in 0..count {
            threads.push((self.store().await, step));
        }
        threads
    }
}

struct Counter {
    key: String,
    confirmed: AtomicU64,
}

impl Counter {
    fn new(key: String) -> Arc<Self> {
        Arc::new(Self { key, confirmed: AtomicU64::new(0) })
    }

    /// Returns the count and its version.
    async fn read(&self, store: &impl Store) -> (u64, Option<u64>) {
        let least = self.confirmed.load(SeqCst);
        let current = store.get(&self.key).await.expect("a read failed during a write");
        let count = current.as_ref().map_or(Ok(0), |stored| stored.entry.data.parse());
        let count = count.expect("a read returned a partial write");
        assert!(count >= least, "a read missed a confirmed write");
        (count, current.map(|stored| stored.version))
    }

    fn increment<'a, S: Store>(store: &'a S, counter: &'a Self) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let (count, version) = counter.read(store).await;
            let next = record((count + 1).to_string());
            let is_written = store.put(&counter.key, version, &next).await.unwrap().is_some();
            counter.confirmed.fetch_add(is_written.into(), SeqCst);
            is_written
        })
    }

    fn watch<'a, S: Store>(store: &'a S, counter: &'a Self) -> BoxFuture<'a, bool> {
        Box::pin(counter.read(store).map(|_| false))
    }
}

async fn rule_1_concurrent_updates_are_serialized<S: Store>(cx: &Subject<S>) {
    let counter = Counter::new(cx.key("counter"));
    race(cx.threads(THREADS, Counter::increment).await, &counter).await;
    let count = read(&cx.store().await, &counter.key).await.entry.data;
    assert_eq!(count, counter.confirmed.load(SeqCst).to_string(), "an update was lost");
}

/// Needs separate readers, because writers wait for the store's lock while an entry is half written.
async fn rule_1_reads_see_whole_writes<S: Store>(cx: &Subject<S>) {
    let mut threads = cx.threads(1, Counter::increment).await;
    threads.extend(cx.threads(2, Counter::watch).await);
    race(threads, &Counter::new(cx.key("watched"))).await;
}

/// A key that all writers create and delete, like a contended lock.
#[derive(Default)]
struct Churn {
    key: String,
    /// The greatest version that was read. Every version is read before it is deleted.
    greatest: AtomicU64,
    created: AtomicU64,
    /// Includes the deletions with an unknown outcome.
    deleted: AtomicU64,
}

impl Churn {
    /// Returns whether it deleted the key.
    async fn create_and_delete(&self, store: &impl Store) -> Result<bool, StoreError> {
        let is_created = store.put(&self.key, None, &record("")).await?.is_some();
        self.created.fetch_add(is_created.into(), SeqCst);

        let least = self.greatest.load(SeqCst);
        let Some(stored) = store.get(&self.key).await? else { return Ok(false) };
        assert!(stored.version >= least, "version {} followed {least}", stored.version);
        self.greatest.fetch_max(stored.version, SeqCst);

        let deleted = store.delete(&self.key, stored.version).await;
        self.deleted.fetch_add((!matches!(deleted, Ok(false))).into(), SeqCst);
        deleted
    }
}

/// An update is called after its predecessor was written, so only a creation reveals a version that
/// is chosen too early.
async fn rule_3_concurrent_creations_are_ordered<S: Store>(cx: &Subject<S>) {
    let churn = Arc::new(Churn { key: cx.key("churn"), ..Churn::default() });
    // A database may abort some of these calls to resolve a deadlock.
    let step: Step<S, Churn> = |store, churn| {
        Box::pin(async move { churn.create_and_delete(store).await.unwrap_or(false) })
    };
    race(cx.threads(THREADS, step).await, &churn).await;
    let created = churn.created.load(SeqCst);
    let deleted = churn.deleted.load(SeqCst);
    assert!(created <= deleted + 1, "{created} creations succeeded with {deleted} deletions");
}
