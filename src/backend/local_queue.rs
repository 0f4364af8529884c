//! Limits how many of a client's tasks request the same lock at once, so that the others take no memory on the servers.

use std::{sync::Arc, time::Duration};

use foldhash::HashMap;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{timeout, timeout_at},
};

use crate::{
    runtime::{Mutex, due_after},
    types::Key,
};

/// The maximum number of a client's tasks that wait on the servers for one lock.
const MAX_WAITERS: usize = 100;
/// The same while replies are delayed. Their polls would otherwise fill the servers until held locks expire.
const MAX_WAITERS_IF_DELAYED: usize = 8;

/// One queue for each lock that is in demand.
#[derive(Debug)]
pub(crate) struct LocalQueues {
    by_key: Mutex<HashMap<Key, Arc<Queue>>>,
    turns: usize,
}

#[derive(Debug)]
struct Queue {
    turns: Semaphore,
    turns_if_delayed: Semaphore,
}

/// The permission to wait on the servers.
pub(crate) type ServerTurn<'a> = (SemaphorePermit<'a>, Option<SemaphorePermit<'a>>);

/// An entry in a local queue. Dropping it leaves the queue.
#[derive(Debug)]
pub(crate) struct Waiter<'a> {
    queues: &'a LocalQueues,
    key: &'a Key,
    /// Only `None` during drop.
    queue: Option<Arc<Queue>>,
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
        let queue = queues.entry(key.clone()).or_insert_with(|| {
            Arc::new(Queue {
                turns: Semaphore::new(self.turns),
                turns_if_delayed: Semaphore::new(MAX_WAITERS_IF_DELAYED),
            })
        });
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
        self.queue.as_ref()?.turns.acquire().await.ok()
    }

    /// Like [`turn`](Self::turn), but returns `None` after `limit`.
    pub(crate) async fn turn_within(&self, limit: Duration) -> Option<SemaphorePermit<'_>> {
        match self.try_turn() {
            None => timeout(limit, self.turn()).await.ok()?,
            turn => turn,
        }
    }

    /// Like [`turn_within`](Self::turn_within), but admits fewer tasks while the servers'
    /// replies are delayed. That lasts until the backlog has drained, so that no later task passes it.
    pub(crate) async fn server_turn(
        &self,
        limit: Duration,
        is_delayed: impl FnOnce() -> bool,
    ) -> Option<ServerTurn<'_>> {
        let end = due_after(limit);
        let turn = self.turn_within(limit).await?;

        let queue = self.queue.as_ref()?;
        let is_crowded = Arc::strong_count(queue) > MAX_WAITERS_IF_DELAYED;
        let has_backlog = queue.turns_if_delayed.available_permits() == 0;
        if has_backlog || (is_crowded && is_delayed()) {
            let second = Box::pin(timeout_at(end, queue.turns_if_delayed.acquire()));
            return Some((turn, Some(second.await.ok()?.ok()?)));
        }
        Some((turn, None))
    }

    /// Takes a turn if one is free.
    pub(crate) fn try_turn(&self) -> Option<SemaphorePermit<'_>> {
        self.queue.as_ref()?.turns.try_acquire().ok()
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
