//! Tracks the locks that a client holds, so that an error can point out a reentrant call, and a
//! shutdown can find the running work.

use std::{
    collections::hash_map::Entry,
    hash::BuildHasher,
    ptr,
    sync::{Arc, Weak},
};

use foldhash::HashMap;
use smallvec::SmallVec;

use super::enclosing;
use crate::{
    backend::{interface::Lease, telemetry::metrics::Reason},
    runtime::{Mutex, MutexGuard},
};

#[derive(Default)]
pub(in crate::client) struct HeldLocks(Mutex<State>);

#[derive(Default)]
struct State {
    /// Keyed by the 64-bit hash of the name, to save memory. Readers share an entry.
    by_name: HashMap<u64, SmallVec<Weak<dyn Lease>, 1>>,
    is_closed: bool,
}

impl HeldLocks {
    fn locate(&self, name: &str) -> (MutexGuard<'_, State>, u64) {
        let state = self.0.lock();
        let key = state.by_name.hasher().hash_one(name);
        (state, key)
    }

    pub(in crate::client) fn insert(&self, lease: &Arc<dyn Lease>) {
        let (mut state, key) = self.locate(lease.name());
        state.by_name.entry(key).or_default().push(Arc::downgrade(lease));
        let is_closed = state.is_closed;
        drop(state);

        // The shutdown has missed this grant, and will release it, so no work may start.
        if is_closed {
            lease.loss().notify(Reason::ShutDown);
        }
    }

    pub(in crate::client) fn remove(&self, lease: &Arc<dyn Lease>) {
        let (mut state, key) = self.locate(lease.name());
        let Entry::Occupied(mut entry) = state.by_name.entry(key) else { return };
        entry.get_mut().retain(|held| !ptr::addr_eq(held.as_ptr(), Arc::as_ptr(lease)));
        if entry.get().is_empty() {
            entry.remove();
        }
    }

    /// Returns the valid locks. Any later one is lost from the start.
    pub(in crate::client) fn close(&self) -> Vec<Arc<dyn Lease>> {
        self.0.lock().is_closed = true;
        self.valid()
    }

    /// Returns the locks that the backend still holds.
    pub(in crate::client) fn valid(&self) -> Vec<Arc<dyn Lease>> {
        let mut leases: Vec<_> =
            self.0.lock().by_name.values().flatten().filter_map(Weak::upgrade).collect();
        leases.retain(|lease| !lease.remaining().is_zero());
        leases
    }

    /// Returns the locks under which the caller runs.
    pub(in crate::client) fn all_enclosing(&self) -> Vec<Arc<dyn Lease>> {
        let mut leases = self.valid();
        leases.retain(|lease| enclosing::contains(lease.loss()));
        leases
    }

    pub(in crate::client) fn contains(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Returns the lock if the caller is part of the work that runs under it.
    pub(in crate::client) fn enclosing(&self, name: &str) -> Option<Arc<dyn Lease>> {
        if enclosing::is_empty() {
            return None;
        }
        self.named(name).find(|lease| enclosing::contains(lease.loss()))
    }

    /// Returns the client's writer of the lock, or its oldest reader.
    pub(in crate::client) fn get(&self, name: &str) -> Option<Arc<dyn Lease>> {
        self.named(name).next()
    }

    fn named(&self, name: &str) -> impl Iterator<Item = Arc<dyn Lease>> {
        let (state, key) = self.locate(name);
        let held = state.by_name.get(&key).cloned().unwrap_or_default();
        drop(state);

        let is_valid =
            move |lease: &Arc<dyn Lease>| lease.name() == name && !lease.remaining().is_zero();
        held.into_iter().filter_map(|lease| lease.upgrade()).filter(is_valid)
    }
}

#[cfg(test)]
mod tests {
    use crate::Locker;

    #[tokio::test(start_paused = true)]
    async fn lock_that_is_registered_after_the_close_is_lost() {
        let locker = Locker::open("memory://").await.unwrap();
        assert!(locker.context.held.close().is_empty());
        assert!(locker.acquire("r").await.unwrap().is_lost());
    }
}
