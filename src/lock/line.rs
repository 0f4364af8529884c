//! Limits how many of a client's acquisitions reach the nodes at once.
//!
//! New waiters, polling waiters and the non-waiting callers of any one name each get a quarter of `max_in_flight`. No
//! burst of waiters, and no load on a single name, can therefore use up a node's capacity for acquisitions.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::resource::Key;

/// How many waiting tasks ask the nodes at a time, for each lock.
const MOST: usize = 100;

/// The local queues of one client.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// The waiters that have an entry in the nodes' queues.
    pub(super) waiters: Lines,
    /// The attempts in flight that do not wait.
    pub(super) tries: Lines,
    /// A waiter holds a permit while its first request is in flight.
    pub(super) first_requests: Semaphore,
    /// The same for later requests, which must not wait behind a burst: queue entries expire after 5 s.
    pub(super) polls: Semaphore,
}

impl Throttle {
    pub(super) fn new(max_in_flight: usize) -> Self {
        let share: usize = max_in_flight.div_ceil(4).min(Semaphore::MAX_PERMITS);
        Self {
            waiters: Lines::of_waiters(),
            tries: Lines { by_key: Mutex::default(), turns: share },
            first_requests: Semaphore::new(share),
            polls: Semaphore::new(share),
        }
    }
}

/// One semaphore for each lock that is in demand.
#[derive(Debug)]
pub(crate) struct Lines {
    by_key: Mutex<BTreeMap<Key, Arc<Semaphore>>>,
    turns: usize,
}

/// Somebody in a line, which is left by dropping it.
#[derive(Debug)]
pub(crate) struct Waiter<'a> {
    lines: &'a Lines,
    key: &'a Key,
    /// Taken out when it is left.
    line: Option<Arc<Semaphore>>,
}

impl Lines {
    /// Limits how many tasks wait on the servers for each lock.
    pub(crate) fn of_waiters() -> Self {
        Self { by_key: Mutex::default(), turns: MOST }
    }

    /// Somebody who wants this lock, and has no turn yet.
    pub(crate) fn enter<'a>(&'a self, key: &'a Key) -> Waiter<'a> {
        let mut lines = self.by_key.lock().unwrap_or_else(PoisonError::into_inner);
        let line = lines.entry(key.clone()).or_insert_with(|| Arc::new(Semaphore::new(self.turns)));
        Waiter { lines: self, key, line: Some(Arc::clone(line)) }
    }
}

impl Waiter<'_> {
    /// Waits until it may ask the nodes, for as long as what is returned lives. Cancel safe.
    pub(crate) async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        self.line.as_ref()?.acquire().await.ok()
    }

    /// Takes a turn if one is free.
    pub(super) fn try_turn(&self) -> Option<SemaphorePermit<'_>> {
        self.line.as_ref()?.try_acquire().ok()
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut lines = self.lines.by_key.lock().unwrap_or_else(PoisonError::into_inner);
        // Dropped under the lock, so that the second of two leaving tasks sees the first one gone.
        self.line = None;
        if lines.get(self.key).is_some_and(|line| Arc::strong_count(line) == 1) {
            lines.remove(self.key);
        }
    }
}
