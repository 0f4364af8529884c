//! Limits how many of a client's tasks request the same lock at once, so that the others take no memory on the servers.

use std::{pin::pin, sync::Arc, time::Duration};

use foldhash::HashMap;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout},
};

use crate::{runtime::Mutex, types::Key};

/// The maximum number of a client's tasks that wait on the servers for one lock.
const MAX_WAITERS: usize = 100;
/// The same on busy servers, which their polls would fill until held locks expire.
const MAX_WAITERS_IF_BUSY: usize = 8;
/// Afterwards, the limit rises by one at this interval. It can only fall as fast as waiters leave, so larger
/// steps fill the servers again before they appear busy.
const RESTORE_EVERY: Duration = Duration::from_secs(1);

/// One queue for each lock that is in demand.
#[derive(Debug)]
pub(crate) struct LocalQueues {
    by_key: Mutex<HashMap<Key, Arc<Queue>>>,
    turns: usize,
}

#[derive(Debug)]
struct Queue {
    turns: Semaphore,
    withheld: Mutex<Withheld>,
}

/// The turns that were taken out of use while the servers were busy.
#[derive(Debug, Default)]
struct Withheld {
    turns: usize,
    restored_at: Option<Instant>,
    /// Whether no task has taken a turn since then.
    is_unclaimed: bool,
}

impl Queue {
    /// Withholds the free turns, and then `own`, until few remain. Its task proceeds all the
    /// same, so if it outlasts the overload, the servers have it beside the limit.
    fn withhold(&self, own: &mut SemaphorePermit<'_>) {
        let mut withheld = self.withheld.lock();
        let excess = (MAX_WAITERS - MAX_WAITERS_IF_BUSY).saturating_sub(withheld.turns);
        let free = self.turns.forget_permits(excess);
        withheld.turns = withheld.turns.saturating_add(free);
        if free == excess {
            return;
        }

        if let Some(surplus) = own.split(1) {
            surplus.forget();
            withheld.turns = withheld.turns.saturating_add(1);
        }
    }

    fn restore_if_due(&self, is_busy: impl Fn() -> bool) {
        let mut withheld = self.withheld.lock();
        let is_early = withheld.restored_at.is_some_and(|at| at.elapsed() < RESTORE_EVERY);
        if withheld.turns == 0 || is_early || is_busy() {
            return;
        }

        // An unclaimed turn went to a task that is no longer polled. With single steps, each such
        // task would delay those behind it by a second.
        let turns = if withheld.is_unclaimed { withheld.turns } else { 1 };
        withheld.turns = withheld.turns.saturating_sub(turns);
        withheld.restored_at = Some(Instant::now());
        withheld.is_unclaimed = true;
        self.turns.add_permits(turns);
    }
}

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
            Arc::new(Queue { turns: Semaphore::new(self.turns), withheld: Mutex::default() })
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

    /// Like [`turn_within`](Self::turn_within), for a queue [of waiters](LocalQueues::of_waiters) whose
    /// limit falls while the servers are busy. The tasks without a turn raise it again, because those
    /// that have one may no longer be polled.
    pub(crate) async fn adaptive_turn(
        &self,
        limit: Duration,
        is_busy: impl Fn() -> bool,
    ) -> Option<SemaphorePermit<'_>> {
        let queue = self.queue.as_ref()?;
        let mut wait = pin!(self.turn_within(limit));
        let mut turn = loop {
            queue.restore_if_due(&is_busy);
            if let Ok(turn) = timeout(RESTORE_EVERY, &mut wait).await {
                break turn?;
            }
        };
        queue.withheld.lock().is_unclaimed = false;

        if Arc::strong_count(queue) > MAX_WAITERS_IF_BUSY && is_busy() {
            queue.withhold(&mut turn);
        }
        Some(turn)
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
