//! Delays new locks while a client's renewals need more than half of the server's capacity.
//!
//! 1. Each renewed lease adds to the client's demand ([`Headroom::add`]).
//! 2. As the leases grow in number, the renewal scheduler runs *trials*: it renews many leases at
//!    once, before they are due, and the replies are timed ([`Headroom::poll`]). Ordinary traffic
//!    cannot tell a distant server from a saturated one, and a burst of grants can be over before
//!    any renewal is due.
//! 3. An acquisition waits while the demand is too high for the measured rate ([`load`]).
//! 4. Any number of acquisitions can pass that check together, so a grant that arrives far beyond
//!    the limit is released before its caller sees it ([`Headroom::admit`]).
//!
//! Mutual exclusion does not depend on any of this. Extensions, releases, resumed tickets and locks
//! without renewal never wait here.

mod load;

use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, task::yield_now, time::timeout};
use tokio_util::task::TaskTracker;

use self::load::Load;
use super::interface::Grant;
use crate::{
    runtime::{Clock, Moment, Mutex},
    types::{AcquireError, LockParams, NodeFailure},
};

#[derive(Debug)]
pub(crate) struct Headroom {
    clock: Clock,
    /// `None` if renewals cost the server nothing.
    load: Option<Mutex<Load>>,
    room: Notify,
    /// Counts the acquisitions that wait for `room`.
    waiting: TaskTracker,
}

/// Counts a lease in the client's demand until it is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    headroom: Arc<Headroom>,
    period: Duration,
}

impl Headroom {
    pub(crate) fn new(clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            clock,
            load: Some(Mutex::default()),
            room: Notify::new(),
            waiting: TaskTracker::new(),
        })
    }

    /// Never measures or delays anything.
    pub(crate) fn unlimited(clock: Clock) -> Arc<Self> {
        Arc::new(Self { clock, load: None, room: Notify::new(), waiting: TaskTracker::new() })
    }

    /// Records a lease whose request was `sent` then, if known. Returns `None` if it causes no load.
    pub(crate) fn add(
        self: &Arc<Self>,
        params: &LockParams,
        sent: Option<Moment>,
    ) -> Option<Share> {
        let load = self.load.as_ref()?;
        let period = load::period(params)?;
        let now = self.clock.now();
        load.lock().add(period, sent.unwrap_or(now), now);
        Some(Share { headroom: Arc::clone(self), period })
    }

    pub(crate) fn confirm_renewal(&self, sent: Moment) {
        if let Some(load) = &self.load {
            load.lock().confirm_renewal(sent, self.clock.now());
        }
    }

    /// The most attempts to keep in flight.
    pub(crate) fn max_attempts(&self) -> usize {
        let Some(load) = &self.load else { return usize::MAX };
        usize::try_from(load.lock().max_attempts()).unwrap_or(usize::MAX)
    }

    /// The most renewals to keep in flight.
    pub(crate) fn window(&self) -> usize {
        let Some(load) = &self.load else { return usize::MAX };
        usize::try_from(load.lock().window()).unwrap_or(usize::MAX)
    }

    /// Wakes the acquisitions for which there is room. If a trial starts, returns how many leases
    /// the scheduler must renew now.
    ///
    /// The scheduler calls this periodically while it has leases. `is_renewing` means that some
    /// renewal is due or in flight.
    pub(crate) fn poll(&self, is_renewing: bool) -> Option<usize> {
        let mut load = self.load.as_ref()?.lock();
        // The leases of an unfinished trial were released, so it would measure an idle server.
        if !is_renewing {
            load.cancel_trial();
        }
        let size = load.start_trial(self.clock.now());
        let room = load.room();
        drop(load);

        for _ in (0..room).take(self.waiting.len()) {
            self.room.notify_one();
        }

        let leases = usize::try_from(size?).ok()?;
        tracing::debug!(leases, "renewing early to measure the server's capacity");
        Some(leases)
    }

    /// Runs `acquire` once there is room for the lock, with the rest of `params.wait`.
    ///
    /// `acquire` may repeat the [`check`](Self::check) after queueing, and fail with its result.
    pub(crate) async fn admit<F: Future<Output = Result<Grant, AcquireError>>>(
        &self,
        lock: &str,
        params: &LockParams,
        unavailable: impl Fn(NodeFailure) -> AcquireError,
        acquire: impl Fn(LockParams) -> F,
    ) -> Result<Grant, AcquireError> {
        let called = self.clock.now();
        let mut rest = *params;
        let error = loop {
            rest = match self.wait(lock, rest).await {
                Ok(rest) => rest,
                Err(cause) => break unavailable(cause),
            };

            let refusal = match acquire(rest).await {
                Ok(grant) => {
                    let is_surplus = |load: &Load| load.is_surplus(params);
                    let Err(cause) = self.check_with(lock, params, is_surplus) else {
                        return Ok(grant);
                    };
                    grant.lease.release_in_background();
                    unavailable(cause)
                }
                Err(error) if error.count_failures(is_refusal) > 0 => error,
                Err(error) => break error,
            };

            rest.wait = params.wait.saturating_sub(self.clock.now().since(called));
            if rest.wait.is_zero() {
                break refusal;
            }
        };
        Err(error.waited(self.clock.now().since(called)))
    }

    /// Waits until there is room for the lock. Returns `params` with the rest of their wait.
    pub(crate) async fn wait(
        &self,
        lock: &str,
        mut params: LockParams,
    ) -> Result<LockParams, NodeFailure> {
        loop {
            // Created before the check, so that the end of the last lease cannot be missed.
            let room = self.room.notified();
            let Err(cause) = self.check(lock, &params) else { return Ok(params) };
            if params.wait.is_zero() {
                // A caller that retries in a loop must not starve the renewals.
                yield_now().await;
                return Err(cause);
            }

            let _waiting = self.waiting.token();
            let end = self.clock.now().plus(params.wait);
            timeout(params.wait, room).await.ok();
            params.wait = end.since(self.clock.now());
        }
    }

    /// Fails if there is no room for the lock.
    pub(crate) fn check(&self, lock: &str, params: &LockParams) -> Result<(), NodeFailure> {
        self.check_with(lock, params, Load::is_full)
    }

    fn check_with(
        &self,
        lock: &str,
        params: &LockParams,
        refuses: impl Fn(&Load) -> bool,
    ) -> Result<(), NodeFailure> {
        let Some(load) = &self.load else { return Ok(()) };
        let load = load.lock();
        if params.renew_every.is_none() || !refuses(&load) {
            return Ok(());
        }

        let Load { held, demand, .. } = *load;
        let rate = load.rate();
        drop(load);
        tracing::debug!(lock, held, demand, rate, "renewals leave no room for a new lock");
        Err(NodeFailure::RenewalLoad { held: usize::try_from(held).unwrap_or(usize::MAX) })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let Some(load) = &self.headroom.load else { return };
        let mut load = load.lock();
        load.remove(self.period);
        let was_last = load.held == 0;
        drop(load);

        // A scheduler without leases no longer polls.
        if was_last {
            self.headroom.room.notify_waiters();
        }
    }
}

fn is_refusal(failure: &NodeFailure) -> bool {
    matches!(failure, NodeFailure::RenewalLoad { .. })
}
