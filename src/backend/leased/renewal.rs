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
        limits::headroom::{Demand, Headroom},
        loss::{Expiring, LossSignal, expire_without_runtime},
        telemetry::metrics::Reason,
    },
    runtime::{Mutex, MutexGuard, Spawner, clock::POLL_INTERVAL, due_after},
    types::AcquireError,
};

pub(crate) trait Renewable: Deref<Target = LeaseTimer> + Send + Sync + 'static {
    /// Renews the lease. After a failure, the next scan calls this again.
    fn renew(&self) -> impl Future<Output = ()> + Send;

    /// How many renewals the backend currently sends at once, beyond the window of its [`Headroom`].
    fn borrowed_slots(&self) -> usize {
        0
    }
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
    let mut regular = POLL_INTERVAL;
    if let Some(every) = lease.params.renew_every {
        // A renewal must start early in the time between becoming due and expiry.
        let slack = every.min(lease.params.ttl.saturating_sub(every));
        regular = regular.min(slack.checked_div(4).unwrap_or_default());
    }

    // Before a renewal is due, only a suspend can change anything.
    let idle = lease.until_due().min(lease.clock.poll_interval());
    regular.max(idle).min(remaining)
}

/// A client's handle to its scheduler task.
pub(crate) struct Renewals<L: Renewable> {
    pub(crate) headroom: Arc<Headroom>,
    schedule: Arc<Schedule<L>>,
    task: AbortOnDropHandle<()>,
    closing: CancellationToken,
}

struct Schedule<L: Renewable> {
    state: Mutex<State<L>>,
    registered: Notify,
    /// Notified when a new lease has brought the next scan forward.
    urgent: Notify,
}

struct State<L: Renewable> {
    /// Not keyed by lease ID, because a spare lease can be reused before its previous registration is dropped.
    entries: BTreeMap<u64, Entry<L>>,
    next_key: u64,
    next_scan: Instant,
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
    /// Runs up to `capacity` renewals at once.
    ///
    /// `on_backlog` receives the number of renewals that are due or running if one is late, and
    /// otherwise zero.
    pub(crate) fn start(
        spawner: &Spawner,
        capacity: usize,
        headroom: Headroom,
        on_backlog: impl Fn(usize) + Send + Sync + 'static,
    ) -> Self {
        let schedule = Arc::new(Schedule {
            state: Mutex::new(State {
                entries: BTreeMap::new(),
                next_key: 0,
                next_scan: Instant::now(),
                is_stopped: false,
            }),
            registered: Notify::new(),
            urgent: Notify::new(),
        });

        let headroom = Arc::new(headroom);
        let scheduler = Scheduler {
            headroom: Arc::clone(&headroom),
            schedule: Arc::clone(&schedule),
            on_backlog: Box::new(on_backlog),
            slots: Arc::new(Semaphore::new(capacity)),
            spawner: spawner.clone(),
        };
        let task = AbortOnDropHandle::new(spawner.spawn(scheduler.run()));
        Self { headroom, schedule, task, closing: CancellationToken::new() }
    }

    pub(crate) fn register(&self, lease: Arc<L>) -> Registration<L> {
        let mut state = self.schedule.state();
        let key = state.next_key;
        state.next_key = key.wrapping_add(1);

        // A scan visits every lease, so one for each new lease would take quadratic time.
        let due = due_after(scan_interval(&lease, lease.remaining()));
        if due < state.next_scan {
            state.next_scan = due;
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

/// The result of visiting every lease.
struct Findings<L> {
    /// The leases that were removed from the schedule.
    expired: Vec<Arc<L>>,
    /// The leases that need a renewal and have none running, in order of expiry.
    due: Vec<Due>,
    /// Whether one of those has been due for a quarter of its TTL.
    is_late: bool,
    /// The number of renewals that are running.
    running: usize,
    demand: Demand,
    next_scan: Instant,
}

struct Scheduler<L: Renewable> {
    headroom: Arc<Headroom>,
    schedule: Arc<Schedule<L>>,
    on_backlog: Box<dyn Fn(usize) + Send + Sync>,
    slots: Arc<Semaphore>,
    spawner: Spawner,
}

impl<L: Renewable> Scheduler<L> {
    async fn run(self) {
        loop {
            let Findings { expired, due, is_late, running, demand, next_scan } = self.scan();
            // Signalled after the scan has released its mutex, because this wakes application tasks.
            for lease in expired {
                lease.end();
            }

            // The headroom measures only confirmed renewals. A backlog also reveals those that fail.
            let outstanding = due.len().saturating_add(running);
            self.headroom.update(demand, outstanding);
            (self.on_backlog)(if is_late { outstanding } else { 0 });

            // Renewals that get no slot before the next scan stay due.
            for Due { key, .. } in due {
                let slot = timeout_at(next_scan, Arc::clone(&self.slots).acquire_owned());
                let Ok(Ok(slot)) = slot.await else { break };
                self.renew(key, slot);
            }

            self.wait_for_next_scan().await;
            if self.schedule.state().entries.is_empty() {
                (self.on_backlog)(0);
                self.headroom.open();
                self.schedule.registered.notified().await;
            }
        }
    }

    async fn wait_for_next_scan(&self) {
        loop {
            let next_scan = self.schedule.state().next_scan;
            if timeout_at(next_scan, self.schedule.urgent.notified()).await.is_err() {
                return;
            }
        }
    }

    /// Removes the expired leases from the schedule, and finds those that are due for renewal.
    fn scan(&self) -> Findings<L> {
        let mut found = Findings {
            expired: Vec::new(),
            due: Vec::new(),
            is_late: false,
            running: 0,
            demand: Demand::default(),
            next_scan: due_after(POLL_INTERVAL),
        };

        // A full client must notice soon that locks were released.
        let is_full = self.headroom.refusal().is_some();
        let mut state = self.schedule.state();
        let mut pause = if is_full { POLL_INTERVAL } else { Duration::MAX };
        state.entries.retain(|key, Entry { lease, renewal }| {
            let remaining = lease.remaining();
            if remaining.is_zero() {
                found.expired.push(Arc::clone(lease));
                return false;
            }
            found.demand.add(&lease.params);
            pause = pause.min(scan_interval(lease, remaining));

            renewal.take_if(|task| task.is_finished());
            if renewal.is_some() {
                found.running = found.running.saturating_add(1);
            } else if let Some(overdue) = lease.overdue() {
                found.is_late |= overdue.saturating_mul(4) > lease.params.ttl;
                found.due.push(Due { remaining, key: *key });
            }
            true
        });
        if !state.entries.is_empty() {
            found.next_scan = due_after(pause);
        }
        state.next_scan = found.next_scan;
        drop(state);

        found.due.sort_unstable();
        found
    }

    fn renew(&self, key: u64, slot: OwnedSemaphorePermit) {
        if let Some(entry) = self.schedule.state().entries.get_mut(&key) {
            let lease = Arc::clone(&entry.lease);
            let headroom = Arc::clone(&self.headroom);
            let task = self.spawner.spawn(async move {
                let previous = lease.confirmed_at();
                lease.renew().await;

                let sent = lease.confirmed_at();
                if sent > previous {
                    headroom.record(sent, lease.borrowed_slots());
                }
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
        self.headroom.open();
        expire_without_runtime(&leases, |lease| lease.expire());
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::runtime::Handle;

    use super::*;
    use crate::{
        runtime::clock::Clock,
        types::{Defaults, LockOptions},
    };

    impl Renewable for Box<LeaseTimer> {
        async fn renew(&self) {}
    }

    // The client signals the loss first, but its table of held locks can miss one.
    #[tokio::test(start_paused = true)]
    async fn shutdown_ends_every_registered_lease() {
        let clock = Clock::Tokio;
        let params = Defaults::default().params(LockOptions::new()).unwrap();
        let lease = Arc::new(Box::new(LeaseTimer::new(clock, params, clock.now())));
        let spawner = Spawner::new(Handle::current());
        let renewals = Renewals::start(&spawner, 1, Headroom::new(clock, 1), |_| ());
        let _registration = renewals.register(Arc::clone(&lease));
        assert!(!lease.remaining().is_zero());

        renewals.shut_down();
        assert!(lease.remaining().is_zero());
        assert_matches!(lease.loss().reason(), Some(Reason::ShutDown));
    }
}
