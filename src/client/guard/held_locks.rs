//! Tracks the locks that a client holds, so that an error can point out a reentrant call.

use std::{
    hash::BuildHasher,
    ptr,
    sync::{Arc, Weak},
};

use foldhash::HashMap;

use super::enclosing;
use crate::{
    backend::interface::Lease,
    runtime::{Mutex, MutexGuard},
};

/// Keyed by the hash of the name, to save memory. A collision only makes a message less specific.
type ByName = HashMap<u64, Weak<dyn Lease>>;

#[derive(Default)]
pub(in crate::client) struct HeldLocks(Mutex<ByName>);

impl HeldLocks {
    fn locate(&self, name: &str) -> (MutexGuard<'_, ByName>, u64) {
        let locks = self.0.lock();
        let key = locks.hasher().hash_one(name);
        (locks, key)
    }

    pub(in crate::client) fn insert(&self, lease: &Arc<dyn Lease>) {
        let (mut locks, key) = self.locate(lease.name());
        locks.insert(key, Arc::downgrade(lease));
    }

    pub(in crate::client) fn remove(&self, lease: &Arc<dyn Lease>) {
        let (mut locks, key) = self.locate(lease.name());
        // Another task may already have acquired the lock.
        if locks.get(&key).is_some_and(|held| ptr::addr_eq(held.as_ptr(), Arc::as_ptr(lease))) {
            locks.remove(&key);
        }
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

    fn get(&self, name: &str) -> Option<Arc<dyn Lease>> {
        let (locks, key) = self.locate(name);
        let lease = locks.get(&key).and_then(Weak::upgrade);
        drop(locks);
        lease.filter(|lease| lease.name() == name && !lease.remaining().is_zero())
    }
}
