//! Notifies listeners when a lock is lost, its guard ends or a renewal fails.

use std::{
    fmt::Display,
    mem,
    sync::{Arc, OnceLock, Weak},
    thread,
    time::Duration,
};

use tokio::{sync::Notify, task::coop::consume_budget, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    telemetry::{
        loss_log::{Loss, LossLog, Terms},
        metrics::{Held, Reason},
    },
    usage::Usage,
};
use crate::runtime::{Moment, Mutex, MutexGuard, clock::POLL_INTERVAL, is_in_runtime};

/// The validity and loss signal of a held lock, on any backend.
pub(crate) trait Expiring {
    /// Returns the remaining validity, which is permanently zero once the lock is lost.
    fn remaining(&self) -> Duration;

    fn loss(&self) -> &LossSignal;

    /// Returns how long a task may sleep before it rereads the validity.
    fn poll_interval(&self) -> Duration {
        POLL_INTERVAL
    }

    /// Returns the validity that the holder sees. It is zero as soon as a loss is signalled, even if
    /// the backend still holds the lock.
    fn usable_for(&self) -> Duration {
        if self.loss().is_signalled() { Duration::ZERO } else { self.remaining() }
    }
}

/// Resolves when the lock is lost.
pub(crate) async fn lost(lock: &(impl Expiring + ?Sized)) {
    let token = lock.loss().listeners().lost.clone();
    loop {
        let remaining = lock.usable_for();
        if remaining.is_zero() {
            return;
        }
        if !is_in_runtime() {
            return token.cancelled().await;
        }
        tokio::select! {
            biased;
            () = token.cancelled() => return,
            () = sleep(remaining.min(lock.poll_interval())) => {}
        }
    }
}

/// Signals the loss of locks that outlive their client's runtime, when each one expires.
///
/// No task is left to cancel their tokens, so a thread polls them. `expire` signals the loss if it is due, and returns
/// whether the lock has ended.
pub(crate) fn expire_without_runtime<L: Expiring + Send + Sync + 'static>(
    locks: &[Arc<L>],
    expire: fn(&L) -> bool,
) {
    if locks.is_empty() {
        return;
    }

    let mut held: Vec<Weak<L>> = locks.iter().map(Arc::downgrade).collect();
    let spawned = thread::Builder::new().name("quorumlock-expiry".to_owned()).spawn(move || {
        while !held.is_empty() {
            let remaining = held.iter().filter_map(Weak::upgrade).map(|lock| lock.remaining());
            thread::park_timeout(remaining.fold(POLL_INTERVAL, Duration::min));
            held.retain(|lock| lock.upgrade().is_some_and(|lock| !expire(&lock)));
        }
    });

    if spawned.is_err() {
        // An early signal is safe; a missing one is not.
        for lock in locks {
            lock.loss().notify(Reason::Expired);
        }
    }
}

/// A latch that records the loss of a lock. [`Listeners`] is allocated lazily, because a process
/// may hold many locks and most have no listener.
#[derive(Debug, Default)]
pub(crate) struct LossSignal {
    state: Mutex<State>,
    pub(crate) usage: Usage,
}

#[derive(Debug, Default)]
struct State {
    lost: Option<Reason>,
    /// Whether the latest renewal failed.
    is_at_risk: bool,
    /// Why a renewal has failed since the latest confirmed one.
    failure: Option<Box<str>>,
    guard: GuardState,
    /// Whether a shutdown has cancelled work under the lock.
    is_interrupted: bool,
    /// How often one of the guard's signals has resolved since the loss, or before it. Saturates.
    resolutions: u8,
    /// How many closures, futures and tokens a loss would cancel. A lent guard counts until it ends.
    workers: u32,
    /// Whether the loss is the expiry of a lock without renewal, and has cancelled nothing.
    is_planned: bool,
    role: Role,
    terms: Terms,
    /// `None` until the lock has a guard.
    held: Option<Held>,
    /// Set from the creation of the guard until its loss is logged.
    unlogged: Option<Unlogged>,
    listeners: Option<Arc<Listeners>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum GuardState {
    #[default]
    Owned,
    /// A closure has received the guard, and has not returned.
    Lent,
    Ended,
    /// The guard has ended while it was lent. The closure could not stop the tasks that it spawned,
    /// so they see the lock as lost.
    Withdrawn,
}

impl GuardState {
    fn is_lent(self) -> bool {
        matches!(self, Self::Lent | Self::Withdrawn)
    }
}

/// The purpose of a lock, as far as it changes the report of a loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Role {
    #[default]
    Plain,
    /// No caller has received the lock, so no work runs under it, and its loss only causes a retry.
    Provisional,
    /// A shutdown makes a leader step down, which is not counted as a loss.
    Leader,
    ScheduledJob,
}

#[derive(Debug)]
struct Unlogged {
    log: Arc<LossLog>,
    lock: Box<str>,
}

/// Counts as work that a loss would cancel, until it is dropped while the lock is held.
pub(crate) struct Worker<'a, L: Expiring + ?Sized>(&'a L);

impl<'a, L: Expiring + ?Sized> Worker<'a, L> {
    pub(crate) fn new(lease: &'a L) -> Self {
        lease.loss().add_worker();
        Self(lease)
    }
}

impl<L: Expiring + ?Sized> Drop for Worker<'_, L> {
    fn drop(&mut self) {
        if !self.0.remaining().is_zero() {
            let mut state = self.0.loss().state();
            state.workers = state.workers.saturating_sub(1);
        }
    }
}

impl State {
    fn is_signalled(&self) -> bool {
        self.lost.is_some() || self.guard == GuardState::Withdrawn
    }

    fn has_stepped_down(&self) -> bool {
        self.role == Role::Leader && matches!(self.lost, Some(Reason::ShutDown))
    }

    /// Whether the loss counts as a release in the metrics.
    fn is_harmless(&self) -> bool {
        self.is_planned || self.has_stepped_down() || self.role == Role::Provisional
    }

    /// Returns the loss and its log, only once, and only if the lock has had a guard. A planned expiry
    /// is reported again if it turns out [not to be planned](LossSignal::expect_extension).
    fn take_report(&mut self) -> Option<(Arc<LossLog>, Loss)> {
        let reason = self.lost?;
        if self.is_planned || self.role == Role::Provisional {
            return None;
        }
        let Unlogged { log, lock } = self.unlogged.take()?;
        let effect = match self.role {
            Role::Leader => "lost leadership",
            Role::ScheduledJob if self.guard.is_lent() => "job cancelled because its lock was lost",
            Role::ScheduledJob | Role::Plain | Role::Provisional => "lock lost",
        };
        self.is_planned = self.workers == 0 && log.is_unrenewed_expiry(reason, &self.terms);
        if self.is_planned {
            self.unlogged = Some(Unlogged { log: Arc::clone(&log), lock: lock.clone() });
        }
        let Self { terms, is_planned, .. } = *self;
        Some((log, Loss { lock, effect, reason, terms, is_planned, failure: self.failure.take() }))
    }
}

/// The signals that listeners wait on.
#[derive(Debug, Default)]
pub(crate) struct Listeners {
    /// Cancelled when the lock is lost, or when its guard ends while it is lent.
    pub(crate) lost: CancellationToken,
    /// Cancelled when the lock is lost, or when its guard ends for any reason.
    pub(crate) ended: CancellationToken,
    /// Shared by a set of locks, and cancelled after `ended`.
    any_ended: OnceLock<CancellationToken>,
    /// Notified when a renewal has failed.
    pub(crate) at_risk: Notify,
}

impl Listeners {
    /// Cancels `token` when this lock ends. If the lock already has such a token, returns that instead.
    pub(crate) fn share(&self, token: CancellationToken) -> CancellationToken {
        let shared = self.any_ended.get_or_init(|| token).clone();
        // Checked after the token is stored, so that a concurrent end is not missed.
        if self.ended.is_cancelled() {
            shared.cancel();
        }
        shared
    }

    fn end(&self) {
        self.ended.cancel();
        if let Some(shared) = self.any_ended.get() {
            shared.cancel();
        }
    }

    fn lose(&self) {
        self.end();
        self.lost.cancel();
    }
}

impl LossSignal {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn listeners(&self) -> Arc<Listeners> {
        let mut state = self.state();
        let listeners = Arc::clone(state.listeners.get_or_insert_default());
        wake_listeners(state);
        listeners
    }

    pub(crate) fn notify(&self, reason: Reason) {
        let (listeners, report) = {
            let mut state = self.state();
            let reason = *state.lost.get_or_insert(reason);
            state.resolutions = 0;
            let report = state.take_report();
            match &state.held {
                Some(held) if state.is_harmless() => held.end(),
                Some(held) => held.lost(reason),
                None => {}
            }
            (state.listeners.clone(), report)
        };
        if let Some(listeners) = listeners {
            listeners.lose();
        }

        // Logged last, because a subscriber can block.
        if let Some((log, loss)) = report {
            log.report(&loss);
        }
    }

    /// Records the settings that can explain an expiry.
    pub(crate) fn set_terms(&self, terms: Terms) {
        self.state().terms = terms;
    }

    pub(crate) fn granted_at(&self) -> Moment {
        self.state().terms.granted
    }

    /// Keeps a loss out of the log and the metrics until [`hand_over`](Self::hand_over).
    pub(crate) fn make_provisional(&self) {
        self.state().role = Role::Provisional;
    }

    /// Records that a caller receives the lock, and reports any loss so far.
    pub(crate) fn hand_over(&self) {
        let mut state = self.state();
        if state.role != Role::Provisional {
            return;
        }
        state.role = Role::Plain;
        let earlier_loss = state.lost;
        drop(state);

        if let Some(reason) = earlier_loss {
            self.notify(reason);
        }
    }

    /// Starts counting the lock as held in the metrics, and reports any loss to `log`.
    pub(crate) fn granted(&self, name: &str, label: &str, log: &Arc<LossLog>) {
        let held = Held::new(label);
        let unlogged = Unlogged { log: Arc::clone(log), lock: name.into() };
        let earlier_loss = {
            let mut state = self.state();
            state.held = Some(held);
            state.unlogged = Some(unlogged);
            state.lost
        };
        if let Some(reason) = earlier_loss {
            self.notify(reason);
        }
    }

    /// Cancels the guard's tokens and stops counting the lock as held. This must precede the
    /// release, which may still reveal a loss.
    pub(crate) fn end_guard(&self) {
        let mut state = self.state();
        state.guard = if state.guard.is_lent() { GuardState::Withdrawn } else { GuardState::Ended };
        if let Some(held) = &state.held {
            held.end();
        }
        wake_listeners(state);
    }

    /// Cancels the cancellation tokens that the guard has given out so far. Later ones work as usual.
    pub(crate) fn cancel_tokens(&self) {
        let mut state = self.state();
        let is_signalled = state.is_signalled();
        let Some(earlier) = state.listeners.take_if(|_| !is_signalled) else { return };
        let lost = earlier.lost.clone();
        state.listeners = Some(Arc::new(Listeners { lost, ..Listeners::default() }));
        drop(state);
        earlier.end();
    }

    pub(crate) fn set_lent(&self, is_lent: bool) {
        let mut state = self.state();
        state.guard = if is_lent { GuardState::Lent } else { GuardState::Owned };
        state.workers = state.workers.saturating_add(is_lent.into());
    }

    /// Records a shutdown as the lock's loss, so that no work is polled under it again. Returns whether
    /// it had work. The caller must then [`notify`](Self::notify) the listeners.
    pub(crate) fn interrupt(&self) -> bool {
        let mut state = self.state();
        state.lost.get_or_insert(Reason::ShutDown);
        state.is_interrupted = self.usage.has_work();
        state.is_interrupted
    }

    /// Whether a shutdown has cancelled work under the lock.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.state().is_interrupted
    }

    fn is_signalled(&self) -> bool {
        self.state().is_signalled()
    }

    /// Lets the task yield once it has used up tokio's budget. A loop around a signal that stays ready
    /// could otherwise block its thread, and with it the renewal and its own cancellation.
    ///
    /// The first calls are free, so that blocking code sees the signal even without a budget.
    pub(crate) async fn after_signal(&self) {
        let is_repeated = {
            let mut state = self.state();
            state.resolutions = state.resolutions.saturating_add(1);
            state.resolutions == u8::MAX
        };
        if is_repeated {
            consume_budget().await;
        }
    }

    /// Records work that a loss would cancel, so that an expiry is not planned.
    pub(crate) fn add_worker(&self) {
        let mut state = self.state();
        state.workers = state.workers.saturating_add(1);
    }

    /// Records that the holder renews the lock by hand, and so has planned no expiry, not even a past one.
    pub(crate) fn expect_extension(&self) {
        self.add_worker();
        if mem::take(&mut self.state().is_planned) {
            self.notify(Reason::Expired);
        }
    }

    pub(crate) fn is_planned(&self) -> bool {
        self.state().is_planned
    }

    pub(crate) fn set_role(&self, role: Role) {
        self.state().role = role;
    }

    /// Whether a shutdown has ended the term of a leader.
    pub(crate) fn has_stepped_down(&self) -> bool {
        self.state().has_stepped_down()
    }

    pub(crate) fn reason(&self) -> Option<Reason> {
        self.state().lost
    }

    pub(crate) fn is_at_risk(&self) -> bool {
        self.state().is_at_risk
    }

    pub(crate) fn renewed(&self) {
        let mut state = self.state();
        state.is_at_risk = false;
        state.failure = None;
    }

    /// Records why a renewal has failed, for the report of a later loss.
    pub(crate) fn note_failure(&self, failure: &impl Display) {
        let failure = failure.to_string().into();
        self.state().failure = Some(failure);
    }

    /// Warns the guard's listeners that a renewal failed.
    pub(crate) fn warn(&self) {
        let listeners = {
            let mut state = self.state();
            state.is_at_risk = true;
            state.listeners.clone()
        };
        if let Some(listeners) = listeners {
            listeners.at_risk.notify_waiters();
        }
    }
}

/// Cancels the tokens that `state` calls for. It is unlocked first, because woken listeners may lock it.
fn wake_listeners(state: MutexGuard<'_, State>) {
    let Some(listeners) = state.listeners.clone() else { return };
    let is_signalled = state.is_signalled();
    let has_ended = state.guard == GuardState::Ended;
    drop(state);

    if is_signalled {
        listeners.lose();
    } else if has_ended {
        listeners.end();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn loss_reaches_early_and_late_listeners() {
        let loss = LossSignal::default();
        let before = loss.listeners();
        assert!(!before.lost.is_cancelled());
        loss.notify(Reason::Expired);
        assert!(before.lost.is_cancelled() && loss.listeners().lost.is_cancelled());

        let loss = LossSignal::default();
        loss.notify(Reason::Expired);
        assert!(loss.listeners().lost.is_cancelled());
        loss.notify(Reason::Expired);
        assert!(loss.listeners().lost.is_cancelled());
    }

    #[test]
    fn warning_wakes_registered_listeners() {
        let loss = LossSignal::default();
        loss.warn();
        let listeners = loss.listeners();
        let warned = listeners.at_risk.notified();
        assert!(listeners.at_risk.notified().now_or_never().is_none());
        loss.warn();
        assert!(warned.now_or_never().is_some() && !listeners.lost.is_cancelled());
    }
}
