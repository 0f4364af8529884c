//! Limits how many of a client's tasks request the same lock at once, so that the others take no memory on the servers.

use std::{sync::Arc, time::Duration};

use foldhash::HashMap;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

use crate::{runtime::Mutex, types::Key};

/// The maximum number of a client's tasks that wait on the servers for one lock.
const MAX_WAITERS: usize = 100;

/// One semaphore for each lock that is in demand.
#[derive(Debug)]
pub(crate) struct LocalQueues {
    by_key: Mutex<HashMap<Key, Arc<Semaphore>>>,
    turns: usize,
}

/// An entry in a local queue. Dropping it leaves the queue.
#[derive(Debug)]
pub(crate) struct Waiter<'a> {
    queues: &'a LocalQueues,
    key: &'a Key,
    /// Only `None` during drop.
    queue: Option<Arc<Semaphore>>,
}

impl LocalQueues {
    /// Limits how many tasks wait on the servers for each lock.
    pub(crate) fn of_waiters() -> Self {
        Self::new(MAX_WAITERS)
    }

    pub(crate) fn new(turns: usize) -> Self {
        Self { by_key: Mutex::default(), turns }
    }

    /// Joins the queue for `key` without taking a turn yet.
    pub(crate) fn enter<'a>(&'a self, key: &'a Key) -> Waiter<'a> {
        let mut queues = self.by_key.lock();
        let queue =
            queues.entry(key.clone()).or_insert_with(|| Arc::new(Semaphore::new(self.turns)));
        Waiter { queues: self, key, queue: Some(Arc::clone(queue)) }
    }

    /// The number of tasks in the queue for `key`, with or without a turn.
    pub(crate) fn len(&self, key: &Key) -> usize {
        let queues = self.by_key.lock();
        queues.get(key).map_or(0, |queue| Arc::strong_count(queue).saturating_sub(1))
    }
}

impl Waiter<'_> {
    /// Waits for a turn. The caller may send requests while it holds the permit. Cancel safe.
    pub(crate) async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        self.queue.as_ref()?.acquire().await.ok()
    }

    /// Like [`turn`](Self::turn), but returns `None` after `limit`.
    pub(crate) async fn turn_within(&self, limit: Duration) -> Option<SemaphorePermit<'_>> {
        match self.try_turn() {
            None => timeout(limit, self.turn()).await.ok()?,
            turn => turn,
        }
    }

    /// Takes a turn if one is free.
    pub(crate) fn try_turn(&self) -> Option<SemaphorePermit<'_>> {
        self.queue.as_ref()?.try_acquire().ok()
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut queues = self.queues.by_key.lock();
        // Dropped under the lock, so that the second of two leaving tasks sees the first one gone.
        if self.queue.take().is_some_and(|queue| Arc::strong_count(&queue) == 2) {
            queues.remove(self.key);
        }
    }
}
