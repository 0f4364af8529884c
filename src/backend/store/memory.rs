//! A store in the memory of this process.

use std::{
    collections::BTreeMap,
    fmt,
    mem::DropGuard,
    ops::Bound,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
};

use super::{
    change_signal::ChangeSignal,
    contract::Store,
    entry::{Entry, Stored},
    error::Result,
    profile::{Locality, Profile},
};
use crate::{
    runtime::{Clock, Moment, Mutex, watch},
    types::fencing_token::floor_at,
};

/// Locks within one process, for tests and for programs that run as a single instance.
///
/// `Locker::open("memory://")` creates a separate store each time. To let several clients compete,
/// give each a clone of one `MemoryStore`. The store needs no thread or I/O, and follows tokio's
/// paused time. Only one runtime sees that time, so a paused test must not use the store or its
/// guards from another thread, or set [`dedicated_thread`](crate::LockerBuilder::dedicated_thread).
///
/// Locks, job records and tickets end with the process. Fencing tokens start from the wall clock, so
/// they keep increasing across restarts unless that clock is set back.
///
/// The store is ready at once. Waiters, idle jobs and watchers do not poll, and a released lock
/// leaves nothing behind. Renewal runs on the application's runtime, so a task that blocks it for a
/// whole TTL loses the locks, unless you set `dedicated_thread`.
///
/// # Examples
///
/// ```
/// use std::{error::Error, future::pending};
///
/// use quorumlock::{Locker, store::MemoryStore};
///
/// #[tokio::main(flavor = "current_thread", start_paused = true)]
/// async fn main() -> Result<(), Box<dyn Error>> {
///     let store = MemoryStore::new();
///     let first = Locker::builder().store(store.clone()).connect().await?;
///     let second = Locker::builder().store(store).connect().await?;
///
///     let guard = first.acquire("orders:42").await?;
///     assert!(second.acquire("orders:42").await.unwrap_err().is_contended());
///
///     let holder = second.holder("orders:42").await?.ok_or("not held")?;
///     second.force_release("orders:42", &holder).await?;
///     // The next renewal detects the loss, and cancels the work.
///     assert!(guard.run(pending::<()>()).await.unwrap_err().is_lost());
///     Ok(())
/// }
/// ```
#[derive(Clone, Default)]
pub struct MemoryStore(Arc<Mutex<State>>);

// No code of the caller runs while the state is locked.
impl UnwindSafe for MemoryStore {}
impl RefUnwindSafe for MemoryStore {}

#[derive(Default)]
struct State {
    slots: BTreeMap<String, Slot>,
    last_version: u64,
    /// The absent keys that have waiters. Removing a sender wakes them.
    awaited: BTreeMap<String, watch::Sender<()>>,
    changes: Arc<ChangeSignal>,
}

impl State {
    /// Returns `None` if the key no longer has the version `seen`.
    fn subscribe(&mut self, key: &str, seen: Option<u64>) -> Option<watch::Receiver<()>> {
        match self.slots.get_mut(key) {
            Some(slot) if Some(slot.version) == seen => {
                Some(slot.replaced.get_or_insert_default().subscribe())
            }
            None if seen.is_none() => {
                Some(self.awaited.entry(key.to_owned()).or_default().subscribe())
            }
            Some(_) | None => None,
        }
    }
}

struct Slot {
    entry: Entry,
    version: u64,
    written: Moment,
    /// Dropped with the slot, which wakes the key's waiters.
    replaced: Option<watch::Sender<()>>,
}

impl Slot {
    fn is_renewed_by(&self, entry: &Entry, now: Moment) -> bool {
        self.entry == *entry && now.since(self.written) < self.entry.ttl
    }

    fn stored(&self) -> Stored {
        Stored::new(self.entry.clone(), self.version, Clock::Tokio.now().since(self.written))
    }
}

impl MemoryStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

impl Store for MemoryStore {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        Ok(self.0.lock().slots.get(key).map(Slot::stored))
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        let mut state = self.0.lock();
        if state.slots.get(key).map(|slot| slot.version) != expected {
            return Ok(None);
        }

        let floor = floor_at(Clock::System.unix_ms());
        let version = state.last_version.max(floor).saturating_add(1);
        state.last_version = version;
        state.awaited.remove(key);

        let written = Clock::Tokio.now();
        let slot = Slot { entry: entry.clone(), version, written, replaced: None };
        let previous = state.slots.insert(key.to_owned(), slot);
        // Renewals would wake every idle job and watcher for as long as any lock is held.
        if !previous.is_some_and(|previous| previous.is_renewed_by(entry, written)) {
            state.changes.notify();
        }
        Ok(Some(version))
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        let mut state = self.0.lock();
        let is_current = state.slots.get(key).is_some_and(|slot| slot.version == expected);
        if is_current {
            state.slots.remove(key);
            state.changes.notify();
        }
        Ok(is_current)
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        let state = self.0.lock();
        let rest = state.slots.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let matches = rest.take_while(|(key, _)| key.starts_with(prefix));
        Ok(matches.map(|(key, slot)| (key.clone(), slot.stored())).collect())
    }

    async fn changed(&self, key: &str, seen: Option<u64>) {
        let receiver = self.0.lock().subscribe(key, seen);
        // The last subscription removes an absent key from `State::awaited`.
        let mut subscription = DropGuard::new(receiver, |receiver| {
            drop(receiver);
            let awaited = &mut self.0.lock().awaited;
            if awaited.get(key).is_some_and(watch::Sender::is_closed) {
                awaited.remove(key);
            }
        });
        if let Some(receiver) = &mut *subscription {
            receiver.changed().await.ok();
        }
    }

    async fn sweep(&self, _: &str) -> Result<()> {
        let now = Clock::Tokio.now();
        self.0.lock().slots.retain(|_, slot| now.since(slot.written) < slot.entry.ttl);
        Ok(())
    }

    fn profile(&self) -> Profile {
        Profile {
            has_notifications: true,
            locality: Locality::InProcess,
            changes: Some(Arc::downgrade(&self.0.lock().changes)),
            ..Profile::new("memory")
        }
    }
}

impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryStore").field("entries", &self.0.lock().slots.len()).finish()
    }
}
