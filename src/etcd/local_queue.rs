//! Limits how many tasks of a client wait in etcd for one name. Each of them needs a lease, a key and a watch.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::{Semaphore, SemaphorePermit};

const MAX_WAITERS: usize = 100;

/// The semaphore of each name, and the number of tickets for it.
#[derive(Default)]
pub(super) struct LocalQueues(Mutex<BTreeMap<String, (Arc<Semaphore>, usize)>>);

/// Keeps the queue of a name in existence.
pub(super) struct Ticket<'a> {
    queues: &'a LocalQueues,
    name: &'a str,
    slots: Arc<Semaphore>,
}

impl LocalQueues {
    pub(super) fn enter<'a>(&'a self, name: &'a str) -> Ticket<'a> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (slots, tickets) = queues
            .entry(name.to_owned())
            .or_insert_with(|| (Arc::new(Semaphore::new(MAX_WAITERS)), 0));
        *tickets = tickets.saturating_add(1);
        Ticket { queues: self, name, slots: Arc::clone(slots) }
    }
}

impl Ticket<'_> {
    /// Waits, in FIFO order, for permission to join the queue in etcd.
    pub(super) async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        self.slots.acquire().await.ok()
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock().unwrap_or_else(PoisonError::into_inner);
        match queues.get_mut(self.name) {
            Some((_, tickets @ 2..)) => *tickets = tickets.saturating_sub(1),
            _ => drop(queues.remove(self.name)),
        }
    }
}
