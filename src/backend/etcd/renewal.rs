//! Schedules the renewal of a client's leases, earliest expiry first, and signals their loss.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep_until, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    lease::Lease,
    members::{Class, Members, POLL_INTERVAL},
};
use crate::{
    backend::{
        loss::{Expiring, expire_without_runtime},
        metrics::Reason,
    },
    runtime::{clock::due_after, spawn::Spawner},
};

/// A client's handle to its scheduler task.
pub(super) struct Renewals {
    schedule: Arc<Schedule>,
    task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Schedule {
    state: Mutex<State>,
    registered: Notify,
}

#[derive(Default)]
struct State {
    /// Not keyed by lease ID, because a spare lease can be reused before its previous registration is dropped.
    entries: BTreeMap<u64, Entry>,
    next_key: u64,
    is_stopped: bool,
}

struct Entry {
    lease: Arc<Lease>,
    renewal: Option<AbortOnDropHandle<()>>,
}

/// Keeps a lease on the schedule until dropped.
pub(super) struct Registration {
    schedule: Arc<Schedule>,
    key: u64,
}

impl Renewals {
    pub(super) fn start(spawner: &Spawner, members: Arc<Members>) -> Self {
        let schedule: Arc<Schedule> = Arc::default();
        let slots: Arc<Semaphore> = Arc::new(Semaphore::new(Class::Renew.capacity()));
        let scheduler: Scheduler =
            Scheduler { schedule: Arc::clone(&schedule), members, slots, spawner: spawner.clone() };
        Self { schedule, task: AbortOnDropHandle::new(spawner.spawn(scheduler.run())) }
    }

    pub(super) fn register(&self, lease: Arc<Lease>) -> Registration {
        let mut state: MutexGuard<'_, State> = self.schedule.state();
        let key: u64 = state.next_key;
        state.next_key = key.wrapping_add(1);
        state.entries.insert(key, Entry { lease, renewal: None });
        self.schedule.registered.notify_one();
        Registration { schedule: Arc::clone(&self.schedule), key }
    }

    /// Signals the loss of every lease and stops the scheduler.
    pub(super) fn shut_down(&self) {
        let entries: BTreeMap<u64, Entry> = mem::take(&mut self.schedule.state().entries);
        for entry in entries.values() {
            entry.lease.lose(Reason::ShutDown);
        }
        self.task.abort();
    }

    /// Whether the client or its runtime has shut down.
    pub(super) fn is_stopped(&self) -> bool {
        self.schedule.state().is_stopped
    }
}

impl Schedule {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // Dropped after the mutex is released, because dropping a lease submits its revocation.
        let _entry: Option<Entry> = self.schedule.state().entries.remove(&self.key);
    }
}

struct Scheduler {
    schedule: Arc<Schedule>,
    members: Arc<Members>,
    slots: Arc<Semaphore>,
    spawner: Spawner,
}

impl Scheduler {
    async fn run(self) {
        loop {
            let (due, next_scan): (Vec<(Duration, u64)>, Instant) = self.scan();
            for (_, key) in due {
                let slot = timeout_at(next_scan, Arc::clone(&self.slots).acquire_owned());
                let Ok(Ok(slot)) = slot.await else { break };
                self.renew(key, slot);
            }
            sleep_until(next_scan).await;
            if self.schedule.state().entries.is_empty() {
                self.members.pause_grants(false);
                self.schedule.registered.notified().await;
            }
        }
    }

    /// Removes expired leases and signals their loss. Returns the leases that are due for renewal,
    /// as `(remaining validity, key)` in order of expiry, and the time of the next scan.
    fn scan(&self) -> (Vec<(Duration, u64)>, Instant) {
        let mut due: Vec<(Duration, u64)> = Vec::new();
        let mut expired: Vec<Arc<Lease>> = Vec::new();
        let mut next_scan: Instant = due_after(POLL_INTERVAL);
        let mut is_late: bool = false;
        self.schedule.state().entries.retain(|key, Entry { lease, renewal }| {
            let remaining: Duration = lease.remaining();
            if remaining.is_zero() {
                expired.push(Arc::clone(lease));
                return false;
            }
            if remaining < POLL_INTERVAL {
                next_scan = next_scan.min(due_after(remaining));
            }
            renewal.take_if(|task| task.is_finished());
            if let (None, Some(overdue)) = (renewal, lease.overdue()) {
                is_late |= overdue.saturating_mul(4) > lease.params.ttl;
                due.push((remaining, *key));
            }
            true
        });
        // Signal losses after releasing the mutex, because doing so wakes application tasks.
        for lease in expired {
            lease.end();
        }
        // Pause new grants while renewals are backlogged, so that held locks do not expire.
        self.members.pause_grants(is_late && due.len() > self.slots.available_permits());
        due.sort_unstable();
        (due, next_scan)
    }

    fn renew(&self, key: u64, slot: OwnedSemaphorePermit) {
        if let Some(entry) = self.schedule.state().entries.get_mut(&key) {
            let lease: Arc<Lease> = Arc::clone(&entry.lease);
            let task = self.spawner.spawn(async move {
                lease.renew().await;
                drop(slot);
            });
            entry.renewal = Some(AbortOnDropHandle::new(task));
        }
    }
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        let leases: Vec<Arc<Lease>> = {
            let mut state: MutexGuard<'_, State> = self.schedule.state();
            state.is_stopped = true;
            state.entries.values().map(|entry| Arc::clone(&entry.lease)).collect()
        };
        expire_without_runtime(&leases, Lease::expire);
    }
}
