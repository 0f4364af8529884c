//! A client's FIFO queue of callers for each semaphore.
//!
//! A queue exists for exactly as long as its dispatcher runs: the caller that creates it starts the
//! dispatcher, and only the dispatcher removes it.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use tokio::sync::{Notify, oneshot};

use super::Slots;
use crate::{
    backend::interface::Grant,
    runtime::{Mutex, MutexGuard},
    types::AcquireError,
};

/// The number of semaphores whose last read is kept.
const MAX_CACHED_READS: usize = 64;

type Acquired = Result<Grant, AcquireError>;

#[derive(Default)]
pub(in crate::client) struct Queues(Mutex<State>);

#[derive(Default)]
struct State {
    queues: HashMap<Slots, Queue>,
    last_position: u64,
    /// The slots that the last read found held. The next dispatcher tries them last.
    held: HashMap<Slots, Arc<BTreeSet<usize>>>,
}

#[derive(Default)]
struct Queue {
    callers: BTreeMap<u64, oneshot::Sender<Acquired>>,
    /// The callers that do not wait, with the position at which they stopped.
    impatient: BTreeMap<u64, u64>,
    has_newcomers: bool,
    changed: Arc<Notify>,
}

/// What a dispatcher has to provide.
pub(in crate::client) struct Demand {
    pub(in crate::client) callers: usize,
    /// How many of the callers wait for a held slot.
    pub(in crate::client) waiting: usize,
    /// Whether a caller has arrived since the previous description.
    pub(in crate::client) has_newcomers: bool,
    /// The latest position.
    pub(in crate::client) position: u64,
    pub(in crate::client) changed: Arc<Notify>,
}

/// An entry in a queue. Dropping it leaves the queue.
pub(in crate::client) struct Caller<'a> {
    queues: &'a Queues,
    slots: &'a Slots,
    position: u64,
}

impl Queues {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Joins a queue. Also returns whether the caller must start its dispatcher.
    pub(in crate::client) fn enter<'a>(
        &'a self,
        slots: &'a Slots,
        waits: bool,
    ) -> (Caller<'a>, oneshot::Receiver<Acquired>, bool) {
        let State { queues, last_position, .. } = &mut *self.state();
        *last_position = last_position.wrapping_add(1);
        let is_first = !queues.contains_key(slots);
        let queue = queues.entry(slots.clone()).or_default();

        let (sender, receiver) = oneshot::channel();
        queue.callers.insert(*last_position, sender);
        if !waits {
            queue.impatient.insert(*last_position, *last_position);
        }

        queue.has_newcomers = true;
        queue.changed.notify_one();
        (Caller { queues: self, slots, position: *last_position }, receiver, is_first)
    }

    /// Describes the callers, or removes the queue if there are none.
    pub(in crate::client) fn demand_or_remove(&self, slots: &Slots) -> Option<Demand> {
        let State { queues, last_position, .. } = &mut *self.state();
        let queue = queues.get_mut(slots)?;
        if queue.callers.is_empty() {
            queues.remove(slots);
            return None;
        }

        Some(Demand {
            has_newcomers: std::mem::take(&mut queue.has_newcomers),
            callers: queue.callers.len(),
            waiting: queue.callers.len().saturating_sub(queue.impatient.len()),
            position: *last_position,
            changed: Arc::clone(&queue.changed),
        })
    }

    /// Resolves once a caller has stopped waiting, or none is left. Only the dispatcher may call this.
    pub(in crate::client) async fn until_wait_ends(&self, slots: &Slots) {
        loop {
            let changed = match self.state().queues.get(slots) {
                Some(queue) if queue.impatient.is_empty() && !queue.callers.is_empty() => {
                    Arc::clone(&queue.changed)
                }
                Some(_) | None => return,
            };
            changed.notified().await;
        }
    }

    /// Fails all callers.
    pub(in crate::client) fn remove(&self, slots: &Slots) {
        self.state().queues.remove(slots);
    }

    /// Passes a result to the first caller. A grant that has no receiver is released.
    pub(in crate::client) fn deliver(&self, slots: &Slots, result: Acquired) {
        let first = self.state().queues.get_mut(slots).and_then(|queue| {
            let (position, caller) = queue.callers.pop_first()?;
            queue.impatient.remove(&position);
            Some(caller)
        });
        if let Some(caller) = first {
            caller.send(result).ok();
        }
    }

    /// Fails the callers that had stopped waiting by `position`, or all if `error` is permanent.
    pub(in crate::client) fn refuse(&self, slots: &Slots, position: u64, error: &AcquireError) {
        let mut state = self.state();
        let Some(Queue { callers, impatient, .. }) = state.queues.get_mut(slots) else { return };
        let refused: Vec<u64> = if error.is_retryable() {
            impatient.iter().filter(|(_, since)| **since <= position).map(|(id, _)| *id).collect()
        } else {
            callers.keys().copied().collect()
        };

        for id in refused {
            impatient.remove(&id);
            if let Some(caller) = callers.remove(&id) {
                caller.send(Err(error.clone())).ok();
            }
        }
    }

    pub(in crate::client) fn last_held(&self, slots: &Slots) -> Arc<BTreeSet<usize>> {
        self.state().held.get(slots).cloned().unwrap_or_default()
    }

    pub(in crate::client) fn set_last_held(&self, slots: &Slots, found: Vec<usize>) {
        let held = &mut self.state().held;
        if held.len() >= MAX_CACHED_READS && !held.contains_key(slots) {
            held.clear();
        }
        held.insert(slots.clone(), Arc::new(found.into_iter().collect()));
    }
}

impl Caller<'_> {
    /// Lets the next search that finds nothing refuse this caller.
    pub(in crate::client) fn stop_waiting(&self) {
        let State { queues, last_position, .. } = &mut *self.queues.state();
        *last_position = last_position.wrapping_add(1);

        let Some(queue) = queues.get_mut(self.slots) else { return };
        if queue.callers.contains_key(&self.position) {
            queue.impatient.entry(self.position).or_insert(*last_position);
            queue.changed.notify_one();
        }
    }
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        if let Some(queue) = self.queues.state().queues.get_mut(self.slots) {
            queue.impatient.remove(&self.position);
            if queue.callers.remove(&self.position).is_some() && queue.callers.is_empty() {
                queue.changed.notify_one();
            }
        }
    }
}
