//! Tracks the locks that a client holds, so that an error can point out a reentrant call, and a
//! shutdown can find the running work.

use std::{
    hash::BuildHasher,
    ptr,
    sync::{Arc, Weak},
};

use foldhash::HashMap;

use super::enclosing;
use crate::{
    backend::{interface::Lease, telemetry::metrics::Reason},
    runtime::{Mutex, MutexGuard},
};

#[derive(Default)]
pub(in crate::client) struct HeldLocks(Mutex<State>);

#[derive(Default)]
struct State {
    /// Keyed by the 64-bit hash of the name, to save memory. After a collision, one of the locks
    /// counts as a plain guard.
    by_name: HashMap<u64, Weak<dyn Lease>>,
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
        state.by_name.insert(key, Arc::downgrade(lease));
        let is_closed = state.is_closed;
        drop(state);

        // The shutdown has missed this grant, and will release it, so no work may start.
        if is_closed {
            lease.loss().notify(Reason::ShutDown);
        }
    }

    pub(in crate::client) fn remove(&self, lease: &Arc<dyn Lease>) {
        let (mut state, key) = self.locate(lease.name());
        // Another task may already have acquired the lock.
        let held = state.by_name.get(&key);
        if held.is_some_and(|held| ptr::addr_eq(held.as_ptr(), Arc::as_ptr(lease))) {
            state.by_name.remove(&key);
        }
    }

    /// Returns the valid locks. Any later one is lost from the start.
    pub(in crate::client) fn close(&self) -> Vec<Arc<dyn Lease>> {
        self.0.lock().is_closed = true;
        self.valid()
    }

    /// Returns the locks that the backend still holds.
    pub(in crate::client) fn valid(&self) -> Vec<Arc<dyn Lease>> {
        let mut leases: Vec<_> = self.0.lock().by_name.values().filter_map(Weak::upgrade).collect();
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
        self.get(name).filter(|lease| enclosing::contains(lease.loss()))
    }

    pub(in crate::client) fn get(&self, name: &str) -> Option<Arc<dyn Lease>> {
        let (state, key) = self.locate(name);
        let lease = state.by_name.get(&key).and_then(Weak::upgrade);
        drop(state);
        lease.filter(|lease| lease.name() == name && !lease.remaining().is_zero())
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
