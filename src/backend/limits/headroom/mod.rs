//! Delays new locks while a client's renewals use most of their capacity.
//!
//! The *window* is the number of renewals that the backend sends at once. The renewal scheduler
//! reports their latency ([`Headroom::record`]) and its leases ([`Headroom::update`]). No request
//! is sent only for measurement.
//!
//! | State | New locks | Ends when |
//! |---|---|---|
//! | Open | Proceed | Renewals fill the window, and their [`load`] is too high |
//! | Full | Wait or fail | The load is no longer too high |
//!
//! Any number of acquisitions can begin together, so a backend calls [`Headroom::check`] when a
//! request leaves its local queue. After a refusal, Redis waits in its own retry loop, and the other
//! backends in [`Headroom::admit`].
//!
//! While the state is full, elections and jobs can take a few more locks from the
//! [reserve](Headroom::reserve).
//!
//! Mutual exclusion does not depend on this module.

mod load;

use std::{
    future::pending,
    sync::{
        Arc, Once,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::yield_now,
    time::timeout,
};

pub(crate) use self::load::Demand;
use self::load::Samples;
use crate::{
    backend::heartbeat::Heartbeat,
    runtime::{Clock, Moment, Mutex, watch},
    types::{AcquireError, LockParams, NodeFailure},
};

/// An evaluation reads all samples, so it must not follow every reply.
const EVALUATION_INTERVAL: Duration = Duration::from_millis(20);

/// How far the calls that have begun a set of locks may exceed the limit. At a factor of 2, renewals would be late.
const OVERDRAFT_FACTOR: f64 = 1.7;

/// The next step for a client at its limit, on every backend.
pub(crate) const REMEDY: &str = "hold fewer locks per client, or raise the TTL and max_ttl";

#[derive(Debug)]
enum State {
    Open,
    /// Each full state has a new reserve, because the earlier locks have fitted within the limit.
    Full {
        leases: usize,
        reserve: Arc<Semaphore>,
    },
}

impl State {
    fn is_open(&self) -> bool {
        matches!(self, Self::Open)
    }

    fn reserve(&self) -> Option<Arc<Semaphore>> {
        match self {
            Self::Full { reserve, .. } => Some(Arc::clone(reserve)),
            Self::Open => None,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Headroom {
    clock: Clock,
    window: usize,
    state: watch::Sender<State>,
    /// Whether the load exceeds the limit by [`OVERDRAFT_FACTOR`].
    is_overdrawn: AtomicBool,
    measurement: Mutex<Measurement>,
    remedy: &'static str,
    warning: Once,
    /// Beats with each update.
    pub(crate) heartbeat: Arc<Heartbeat>,
}

#[derive(Debug, Default)]
struct Measurement {
    samples: Samples,
    cost: Option<Duration>,
    next_evaluation: Moment,
}

impl Headroom {
    pub(crate) fn new(clock: Clock, window: usize) -> Self {
        let state = watch::Sender::new(State::Open);
        let measurement = Mutex::default();
        let heartbeat = Arc::new(Heartbeat::new(clock));
        Self {
            clock,
            window,
            state,
            is_overdrawn: AtomicBool::new(false),
            measurement,
            remedy: REMEDY,
            warning: Once::new(),
            heartbeat,
        }
    }

    /// Replaces the next step in the warning, for a backend whose limit can be raised.
    pub(crate) fn with_remedy(self, remedy: &'static str) -> Self {
        Self { remedy, ..self }
    }

    /// Replaces the heartbeat with one that several schedulers of a client share.
    pub(crate) fn with_heartbeat(self, heartbeat: Arc<Heartbeat>) -> Self {
        Self { heartbeat, ..self }
    }

    /// Records a renewal that the server has just confirmed, while renewals could use `borrowed`
    /// slots beyond the window.
    pub(crate) fn record(&self, sent: Moment, borrowed: usize) {
        let window = self.window.saturating_add(borrowed);
        self.measurement.lock().samples.record(sent, self.clock.now(), window);
    }

    /// Decides the state. `outstanding` is the number of renewals that are due or in flight.
    pub(crate) fn update(&self, demand: Demand, outstanding: usize) {
        self.heartbeat.beat();

        let was_full = !self.state.borrow().is_open();
        // Locks that are released before their first renewal never fill the window.
        if !was_full && outstanding < self.window {
            return;
        }

        let cost = self.cost();
        let is_full = cost.is_some_and(|cost| demand.exceeds(self.window, cost));
        let is_overdrawn =
            cost.is_some_and(|cost| demand.exceeds(self.window, cost.div_f64(OVERDRAFT_FACTOR)));
        self.is_overdrawn.store(is_overdrawn, Ordering::Relaxed);

        let leases = demand.leases;
        if is_full && !was_full {
            tracing::debug!(leases, ?cost, "renewals leave no room for new locks");
            self.warn_once(leases);
            let reserve = Arc::new(Semaphore::new(demand.reserve()));
            self.state.send_replace(State::Full { leases, reserve });
        } else if was_full && !is_full {
            tracing::debug!(leases, ?cost, "renewals leave room for new locks again");
            self.state.send_replace(State::Open);
        }
    }

    fn warn_once(&self, leases: usize) {
        self.warning.call_once(|| {
            tracing::warn!(
                "this client holds {leases} locks and cannot renew more, so new locks wait or fail \
                 until it releases some; {}",
                self.remedy
            );
        });
    }

    /// Ends all waits, because the scheduler is idle or has stopped, and makes no more updates.
    pub(crate) fn open(&self) {
        self.state.send_replace(State::Open);
    }

    fn cost(&self) -> Option<Duration> {
        let now = self.clock.now();
        let mut measurement = self.measurement.lock();
        if now >= measurement.next_evaluation {
            measurement.samples.expire(now);
            measurement.cost = measurement.samples.cost();
            measurement.next_evaluation = now.plus(EVALUATION_INTERVAL);
        }
        measurement.cost
    }

    /// Fails if there is no room for a lock with these parameters.
    pub(crate) fn check(&self, params: &LockParams) -> Result<(), NodeFailure> {
        match self.refusal() {
            Some(cause) if params.needs_headroom() => Err(cause),
            Some(_) | None => Ok(()),
        }
    }

    /// Fails if there is no room even to complete a set of such locks.
    pub(crate) fn check_overdraft(&self, params: &LockParams) -> Result<(), NodeFailure> {
        if self.is_overdrawn.load(Ordering::Relaxed) { self.check(params) } else { Ok(()) }
    }

    /// The failure for new locks, if there is no room for them.
    pub(crate) fn refusal(&self) -> Option<NodeFailure> {
        match *self.state.borrow() {
            State::Full { leases, .. } => Some(NodeFailure::RenewalLoad { leases }),
            State::Open => None,
        }
    }

    /// Resolves as soon as [`check`](Self::check) fails.
    #[cfg_attr(not(feature = "etcd"), expect(dead_code, reason = "other backends poll"))]
    pub(crate) async fn until_refused(&self, params: &LockParams) -> NodeFailure {
        let mut state = self.state.subscribe();
        loop {
            if let Err(cause) = self.check(params) {
                return cause;
            }
            if state.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    /// Resolves once there is no room for new locks, but the reserve has room for one. The caller
    /// may then ignore the load, and keeps the permit for as long as it holds the lock.
    pub(crate) async fn reserve(&self) -> OwnedSemaphorePermit {
        let mut state = self.state.subscribe();
        loop {
            let reserve = state.borrow_and_update().reserve();
            let permit = async { reserve?.acquire_owned().await.ok() };
            tokio::select! {
                biased;
                Ok(()) = state.changed() => {}
                Some(permit) = permit => return permit,
                else => return pending().await,
            }
        }
    }

    /// Runs `acquire` once there is room for the lock, with the rest of `params.wait`. Waits again
    /// if `acquire` fails a later [`check`](Self::check).
    ///
    /// `unavailable` converts a refusal to the backend's error.
    pub(crate) async fn admit<T, F: Future<Output = Result<T, AcquireError>>>(
        &self,
        lock: &str,
        mut params: LockParams,
        unavailable: impl Fn(NodeFailure) -> AcquireError,
        acquire: impl Fn(LockParams) -> F,
    ) -> Result<T, AcquireError> {
        let called = self.clock.now();
        let deadline = called.plus(params.wait);
        loop {
            let error = match self.check(&params) {
                Err(cause) => unavailable(cause),
                Ok(()) => match acquire(params).await {
                    Ok(granted) => return Ok(granted),
                    Err(error) => error,
                },
            };

            let may_retry = is_refusal(&error) && self.opens_by(lock, deadline).await;
            let now = self.clock.now();
            if !may_retry {
                return Err(error.waited(now.since(called)));
            }
            params.wait = deadline.since(now);
        }
    }

    /// Waits for room. Returns `false` if the `deadline` comes first.
    pub(crate) async fn opens_by(&self, lock: &str, deadline: Moment) -> bool {
        tracing::debug!(lock, "acquisition deferred by the renewal load");
        let left = deadline.since(self.clock.now());
        if left.is_zero() {
            // A caller that retries in a loop must not starve the renewals.
            yield_now().await;
            return false;
        }

        let mut state = self.state.subscribe();
        // Boxed, because every acquisition would otherwise pay for the size of this future.
        Box::pin(timeout(left, state.wait_for(State::is_open))).await.is_ok()
    }
}

/// Whether an acquisition has failed a [`Headroom::check`].
pub(crate) fn is_refusal(error: &AcquireError) -> bool {
    error.count_failures(|failure| matches!(failure, NodeFailure::RenewalLoad { .. })) > 0
}
