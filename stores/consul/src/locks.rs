//! Caches the latest known version of each lock.
//!
//! A write of a lock needs the holder and session of the version that it replaces. Reading them would
//! be a third round trip, which a slow agent cannot fit into one call. The cache decides no grant,
//! because the write stays conditional on that version.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use quorumlock::store::{Entry, lock_name};

/// A full cache starts over, which costs each lock one read.
const CAPACITY: usize = 4_096;

#[derive(Clone)]
pub(crate) struct Lock {
    pub(crate) version: u64,
    /// `None` after a foreign write.
    pub(crate) entry: Option<Entry>,
    pub(crate) session: Option<String>,
}

#[derive(Default)]
pub(crate) struct Locks(Mutex<HashMap<String, Lock>>);

impl Locks {
    pub(crate) fn insert(&self, key: &str, lock: Lock) {
        if lock_name(key).is_some() {
            let mut locks = self.lock();
            if locks.len() >= CAPACITY {
                locks.clear();
            }
            locks.insert(key.to_owned(), lock);
        }
    }

    /// Removes the lock, because its next write needs another version or follows a read.
    pub(crate) fn take(&self, key: &str, version: u64) -> Option<Lock> {
        self.lock().remove(key).filter(|lock| lock.version == version)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Lock>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
