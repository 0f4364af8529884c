//! Limits how many of a client's tasks wait on the servers for one lock, because their polls could fill the servers.
//!
//! A future that is no longer polled keeps its turn, or is given one that it never uses. Each task with a turn
//! therefore records a heartbeat. If there is none, the tasks that are still polled start a new queue.

use std::{pin::Pin, sync::Arc, time::Duration};

use foldhash::HashMap;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    runtime::{Mutex, due_after},
    types::Key,
};

/// The maximum number of a client's tasks that wait on the servers for one lock.
const MAX_WAITERS: usize = 8;
const HOLDER_POLL_INTERVAL: Duration = Duration::from_millis(10);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A queue without a heartbeat for this long is replaced.
const STALE_AFTER: Duration = Duration::from_secs(2);

/// One queue for each lock that is in demand.
#[derive(Debug)]
pub(crate) struct LocalQueues {
    by_key: Mutex<HashMap<Key, Arc<Mutex<Queue>>>>,
    turns: usize,
}

#[derive(Debug)]
struct Queue {
    turns: Arc<Semaphore>,
    stale_at: Instant,
    /// When the servers last refused one of the tasks. Until they do, the lock may be free.
    met_holder_at: Option<Instant>,
}

/// An entry in a local queue. Dropping it leaves the queue.
#[derive(Debug)]
pub(crate) struct Waiter<'a> {
    queues: &'a LocalQueues,
    key: &'a Key,
    /// Only `None` during drop.
    queue: Option<Arc<Mutex<Queue>>>,
}

/// The permission to wait on the servers. Dropping it admits the next task.
#[derive(Debug)]
pub(crate) struct LocalTurn<'a> {
    queue: &'a Mutex<Queue>,
    _permit: OwnedSemaphorePermit,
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
            queues.entry(key.clone()).or_insert_with(|| Arc::new(Mutex::new(self.new_queue())));
        Waiter { queues: self, key, queue: Some(Arc::clone(queue)) }
    }

    /// The number of tasks in the queue for `key`, with or without a turn.
    pub(crate) fn len(&self, key: &Key) -> usize {
        let queues = self.by_key.lock();
        queues.get(key).map_or_default(|queue| Arc::strong_count(queue).saturating_sub(1))
    }

    /// Records that the servers have reported `key` as held.
    pub(crate) fn found_held(&self, key: &Key) {
        if let Some(queue) = self.by_key.lock().get(key) {
            queue.lock().met_holder_at = Some(Instant::now());
        }
    }

    fn new_queue(&self) -> Queue {
        Queue {
            turns: Arc::new(Semaphore::new(self.turns)),
            stale_at: due_after(STALE_AFTER),
            met_holder_at: None,
        }
    }
}

impl Waiter<'_> {
    /// Whether the tasks ahead wait for a holder. Otherwise, they may wait for frozen servers.
    pub(crate) fn has_met_holder(&self) -> bool {
        self.has_met_holder_since(None)
    }

    /// The same, but only counts a holder that was reported after the servers' last `late_reply`.
    pub(crate) fn has_met_holder_since(&self, late_reply: Option<Instant>) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.lock().met_holder_at > late_reply)
    }

    /// Takes a turn if one is free.
    pub(crate) fn try_turn(&self) -> Option<LocalTurn<'_>> {
        let queue = self.queue.as_ref()?;
        let permit = Arc::clone(&queue.lock().turns).try_acquire_owned().ok()?;
        Some(LocalTurn { queue, _permit: permit })
    }

    /// Waits for a turn, and returns `None` if the queue is replaced. On its own, this only suits
    /// spawned tasks, which are always polled and need no heartbeat. Cancel safe.
    pub(crate) async fn turn(&self) -> Option<LocalTurn<'_>> {
        let queue = self.queue.as_ref()?;
        let turns = Arc::clone(&queue.lock().turns);
        let permit = turns.acquire_owned().await.ok()?;
        Some(LocalTurn { queue, _permit: permit })
    }

    /// Waits for a turn, which must be passed to [`in_turn`]. Returns `None` after `limit`. Cancel safe.
    ///
    /// If `limit` is shorter than `reply_timeout`, the tasks ahead get that long to find a holder, so
    /// that the caller can name the cause.
    pub(crate) async fn turn_within(
        &self,
        limit: Duration,
        reply_timeout: Duration,
    ) -> Option<LocalTurn<'_>> {
        if let Some(turn) = self.try_turn() {
            return Some(turn);
        }

        // Boxed, because every acquisition would otherwise pay for the size of this future.
        Box::pin(async {
            tokio::select! {
                biased;
                turn = self.turn_in_any_queue() => turn,
                () = self.until_timeout(limit, reply_timeout) => None,
            }
        })
        .await
    }

    async fn until_timeout(&self, limit: Duration, reply_timeout: Duration) {
        let replied_by = due_after(reply_timeout);
        sleep(limit).await;
        while !self.has_met_holder() && Instant::now() < replied_by {
            sleep(HOLDER_POLL_INTERVAL).await;
        }
    }

    async fn turn_in_any_queue(&self) -> Option<LocalTurn<'_>> {
        let queue = self.queue.as_ref()?;
        loop {
            tokio::select! {
                biased;
                turn = self.turn() => if turn.is_some() { return turn },
                () = self.replace_once_stale(queue) => {}
            }
        }
    }

    async fn replace_once_stale(&self, queue: &Mutex<Queue>) {
        loop {
            let stale_at = queue.lock().stale_at;
            sleep_until(stale_at).await;

            let mut queue = queue.lock();
            if queue.stale_at == stale_at {
                // This wakes the queued tasks in their order. Those that are not polled stay behind.
                queue.turns.close();
                *queue = self.queues.new_queue();
                return;
            }
        }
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

/// Runs a call's `requests`, and then ends its turn if it has one. Only a turn records heartbeats, because
/// other calls would hide that all turns are stuck.
pub(crate) async fn in_turn<T>(
    turn: Option<LocalTurn<'_>>,
    mut requests: Pin<&mut impl Future<Output = T>>,
) -> T {
    let Some(turn) = turn else { return requests.await };
    loop {
        turn.queue.lock().stale_at = due_after(STALE_AFTER);
        if let Ok(output) = timeout(HEARTBEAT_INTERVAL, &mut requests).await {
            return output;
        }
    }
}
