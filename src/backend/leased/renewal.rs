//! Schedules the renewal of a client's leases, earliest expiry first, and signals their loss.

use std::{collections::BTreeMap, mem, ops::Deref, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::timer::LeaseTimer;
use crate::{
    backend::{
        loss::{Expiring, LossSignal, expire_without_runtime},
        metrics::Reason,
    },
    runtime::{Mutex, MutexGuard, Spawner, due_after},
    types::AcquireError,
};

/// The longest time between scans, because timers do not advance during system suspend.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) trait Renewable: Deref<Target = LeaseTimer> + Send + Sync + 'static {
    /// Renews the lease. After a failure, the next scan calls this again.
    fn renew(&self) -> impl Future<Output = ()> + Send;
}

impl<L: Renewable> Expiring for L {
    fn remaining(&self) -> Duration {
        LeaseTimer::remaining(self)
    }

    fn loss(&self) -> &LossSignal {
        LeaseTimer::loss(self)
    }
}

/// How soon a lease must be checked again.
fn scan_interval(lease: &LeaseTimer, remaining: Duration) -> Duration {
    let Some(every) = lease.params.renew_every else { return remaining };
    // A renewal must start early in the time between becoming due and expiry.
    let slack = every.min(lease.params.ttl.saturating_sub(every));
    slack.checked_div(4).unwrap_or_default().min(remaining)
}

/// A client's handle to its scheduler task.
pub(crate) struct Renewals<L: Renewable> {
    schedule: Arc<Schedule<L>>,
    task: AbortOnDropHandle<()>,
    closing: CancellationToken,
}

struct Schedule<L: Renewable> {
    state: Mutex<State<L>>,
    registered: Notify,
    /// Notified for a lease that cannot wait for the next regular scan.
    urgent: Notify,
}

struct State<L: Renewable> {
    /// Not keyed by lease ID, because a spare lease can be reused before its previous registration is dropped.
    entries: BTreeMap<u64, Entry<L>>,
    next_key: u64,
    is_stopped: bool,
}

struct Entry<L: Renewable> {
    lease: Arc<L>,
    renewal: Option<AbortOnDropHandle<()>>,
}

/// Keeps a lease on the schedule until dropped.
pub(crate) struct Registration<L: Renewable> {
    schedule: Arc<Schedule<L>>,
    key: u64,
}

impl<L: Renewable> Renewals<L> {
    /// Runs up to `capacity` renewals at once. `pause_grants` receives whether they are backlogged.
    pub(crate) fn start(
        spawner: &Spawner,
        capacity: usize,
        pause_grants: impl Fn(bool) + Send + Sync + 'static,
    ) -> Self {
        let schedule = Arc::new(Schedule {
            state: Mutex::new(State { entries: BTreeMap::new(), next_key: 0, is_stopped: false }),
            registered: Notify::new(),
            urgent: Notify::new(),
        });
        let scheduler = Scheduler {
            schedule: Arc::clone(&schedule),
            pause_grants: Box::new(pause_grants),
            slots: Arc::new(Semaphore::new(capacity)),
            spawner: spawner.clone(),
        };
        let task = AbortOnDropHandle::new(spawner.spawn(scheduler.run()));
        Self { schedule, task, closing: CancellationToken::new() }
    }

    pub(crate) fn register(&self, lease: Arc<L>) -> Registration<L> {
        let mut state = self.schedule.state();
        let key = state.next_key;
        state.next_key = key.wrapping_add(1);
        if scan_interval(&lease, lease.remaining()) < POLL_INTERVAL {
            self.schedule.urgent.notify_one();
        }
        state.entries.insert(key, Entry { lease, renewal: None });
        self.schedule.registered.notify_one();
        Registration { schedule: Arc::clone(&self.schedule), key }
    }

    /// Interrupts all operations, signals the loss of every lease and stops the scheduler.
    pub(crate) fn shut_down(&self) {
        self.closing.cancel();
        let entries = mem::take(&mut self.schedule.state().entries);
        for entry in entries.values() {
            entry.lease.lose(Reason::ShutDown);
        }
        self.task.abort();
    }

    pub(crate) fn check_open(&self) -> Result<(), AcquireError> {
        // Read first, because a shutdown also stops the scheduler.
        let is_stopped = self.schedule.state().is_stopped;
        if self.closing.is_cancelled() {
            return Err(AcquireError::ShutDown);
        }
        if is_stopped { Err(AcquireError::RuntimeEnded) } else { Ok(()) }
    }

    /// Runs `operation`, and interrupts it if the client shuts down.
    pub(crate) async fn while_open<T>(
        &self,
        operation: impl Future<Output = Result<T, AcquireError>>,
    ) -> Result<T, AcquireError> {
        tokio::select! {
            biased;
            () = self.closing.cancelled() => Err(AcquireError::ShutDown),
            result = operation => self.check_open().and(result),
        }
    }
}

impl<L: Renewable> Schedule<L> {
    fn state(&self) -> MutexGuard<'_, State<L>> {
        self.state.lock()
    }
}

impl<L: Renewable> Drop for Registration<L> {
    fn drop(&mut self) {
        // Dropped after the mutex is released, because dropping a lease submits its revocation.
        let _entry = self.schedule.state().entries.remove(&self.key);
    }
}

/// A lease that is due for renewal. Sorts by expiry.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    remaining: Duration,
    key: u64,
}

struct Scheduler<L: Renewable> {
    schedule: Arc<Schedule<L>>,
    pause_grants: Box<dyn Fn(bool) + Send + Sync>,
    slots: Arc<Semaphore>,
    spawner: Spawner,
}

impl<L: Renewable> Scheduler<L> {
    async fn run(self) {
        loop {
            let (due, next_scan) = self.scan();
            for Due { key, .. } in due {
                let slot = timeout_at(next_scan, Arc::clone(&self.slots).acquire_owned());
                let Ok(Ok(slot)) = slot.await else { break };
                self.renew(key, slot);
            }

            timeout_at(next_scan, self.schedule.urgent.notified()).await.ok();
            if self.schedule.state().entries.is_empty() {
                (self.pause_grants)(false);
                self.schedule.registered.notified().await;
            }
        }
    }

    /// Removes expired leases and signals their loss. Returns the leases that are due for renewal,
    /// in order of expiry, and the time of the next scan.
    fn scan(&self) -> (Vec<Due>, Instant) {
        let mut due = Vec::new();
        let mut expired = Vec::new();
        let mut next_scan = due_after(POLL_INTERVAL);
        let mut is_late = false;

        self.schedule.state().entries.retain(|key, Entry { lease, renewal }| {
            let remaining = lease.remaining();
            if remaining.is_zero() {
                expired.push(Arc::clone(lease));
                return false;
            }

            let interval = scan_interval(lease, remaining);
            // A longer interval cannot bring the scan forward, so it needs no clock read.
            if interval < POLL_INTERVAL {
                next_scan = next_scan.min(due_after(interval));
            }

            // A lease is due only if no renewal of it is running. It is late once it has been due
            // for a quarter of its TTL.
            renewal.take_if(|task| task.is_finished());
            if let (None, Some(overdue)) = (renewal, lease.overdue()) {
                is_late |= overdue.saturating_mul(4) > lease.params.ttl;
                due.push(Due { remaining, key: *key });
            }
            true
        });

        // Signal losses after releasing the mutex, because doing so wakes application tasks.
        for lease in expired {
            lease.end();
        }

        // Pause new grants while renewals are backlogged, so that held locks do not expire.
        (self.pause_grants)(is_late && due.len() > self.slots.available_permits());

        due.sort_unstable();
        (due, next_scan)
    }

    fn renew(&self, key: u64, slot: OwnedSemaphorePermit) {
        if let Some(entry) = self.schedule.state().entries.get_mut(&key) {
            let lease = Arc::clone(&entry.lease);
            let task = self.spawner.spawn(async move {
                lease.renew().await;
                drop(slot);
            });
            entry.renewal = Some(AbortOnDropHandle::new(task));
        }
    }
}

impl<L: Renewable> Drop for Scheduler<L> {
    fn drop(&mut self) {
        let leases: Vec<Arc<L>> = {
            let mut state = self.schedule.state();
            state.is_stopped = true;
            state.entries.values().map(|entry| Arc::clone(&entry.lease)).collect()
        };
        expire_without_runtime(&leases, |lease| lease.expire());
    }
}
