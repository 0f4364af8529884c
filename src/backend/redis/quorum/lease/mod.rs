//! The lifecycle of a granted lock: validity, renewal, loss and release.
//!
//! A lease starts in the [`LeasePhase`] `Held`, and *ends* when it leaves that phase.
//!
//! | From | Event | To |
//! |---|---|---|
//! | `Held` | A quorum [confirms a renewal](Lease::judge) in time | `Held` |
//! | `Held` | A renewal [finds the key on too few nodes](Lease::judge) | `Lost`, which keeps its keys |
//! | `Held` | The validity [expires](Lease::expire), or the client [shuts down](Lease::abandon) | `Lost`, then `Released` |
//! | `Held` | The holder [detaches](Lease::detach) the lock | `Detaching` |
//! | `Held`, `Lost` | The holder [releases](Lease::release_in_background) the lock or drops its guard | `Released` |
//! | `Detaching` | The swap succeeds, fails or is cancelled | `Released` |
//! | `Lost`, `Detaching` | The validity expires, or the client shuts down | `Released` |
//!
//! The guard and the watchdog share the lease. Requests are queued under its mutex, and the drivers
//! preserve their order, so a renewal cannot follow the release.
//!
//! Invariants:
//!
//! 1. Validity only moves forward, and never past `max_hold`.
//! 2. A lease ends once. After that, no renewal or repair starts and it is never reported as held.
//! 3. An ended lease is released on every node that may have its key. If it is lost early, the keys
//!    stay until the validity ends or the guard is dropped, because the holder may rely on the
//!    validity reported earlier.
//! 4. A loss is signalled before the keys are released, because another thread sends the requests.
//!    The exception is an expiry that the holder's own release detects.

mod state;
mod detach;

use std::{mem, sync::Arc, time::Duration};

use self::state::{LeasePhase, State};
use super::{Quorum, attempt::Granted, ownership, round::Round, tally::Ownership};
use crate::{
    backend::{
        loss::{Expiring, LossSignal},
        loss_log::Terms,
        metrics::Reason,
        redis::driver::ReplyTo,
    },
    runtime::{Moment, Mutex, MutexGuard},
    types::{
        ExtendError, Key, LockParams, NodeOutcome, NodeReports, Outcome, OwnerId, ReleaseError,
        validity::{valid_for, valid_until},
    },
};

#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) params: Arc<LockParams>,
    pub(crate) loss: LossSignal,
    state: Mutex<State>,
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewed {
    /// The lock is valid until this time.
    Until(Moment),
    /// The lock is permanently lost.
    Lost,
    /// Too few nodes replied. The validity is unchanged.
    Inconclusive { remaining: Duration },
}

/// Evaluates a renewal that was sent at `started`, for a lock whose validity ends at `until`.
fn judge_renewal(
    verdict: Ownership,
    started: Moment,
    now: Moment,
    until: Moment,
    params: LockParams,
) -> Renewed {
    match verdict {
        // The validity ended before the replies arrived. A lost lock stays lost.
        _ if now >= until => Renewed::Lost,
        Ownership::Ours => {
            Renewed::Until(until.max(valid_until(started, params.ttl, params.drift)))
        }
        Ownership::Gone => Renewed::Lost,
        Ownership::Unknown => Renewed::Inconclusive { remaining: until.since(now) },
    }
}

impl Expiring for Lease {
    /// Returns the remaining validity, or zero once the lease has ended.
    fn remaining(&self) -> Duration {
        let state = self.state();
        if state.is_held() { state.valid_until.since(state.claim.now()) } else { Duration::ZERO }
    }

    fn loss(&self) -> &LossSignal {
        &self.loss
    }
}

impl Lease {
    pub(crate) fn new(granted: Granted, params: Arc<LockParams>) -> Self {
        let Granted { mut claim, started, valid_until, .. } = granted;
        claim.hold_ttl(params.ttl);
        let hold_until = params.max_hold.map_or(Moment::NEVER, |max_hold| started.plus(max_hold));
        let state = State::held(claim, valid_until, hold_until);
        let loss = LossSignal::default();
        loss.set_terms(Terms::new(&params, started));
        Self { params, loss, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn key(&self) -> Key {
        self.state().claim.key().clone()
    }

    pub(crate) fn owner(&self) -> OwnerId {
        self.state().claim.owner()
    }

    pub(crate) fn reports(&self) -> NodeReports {
        self.state().claim.reports()
    }

    pub(crate) fn quorum(&self) -> Arc<Quorum> {
        Arc::clone(self.state().claim.quorum())
    }

    /// Returns the number of configured nodes.
    pub(crate) fn nodes(&self) -> usize {
        self.state().claim.quorum().drivers.len()
    }

    /// Returns the end of the validity, even if the lock was lost early; `None` once released.
    pub(crate) fn end(&self) -> Option<Moment> {
        let state = self.state();
        if state.is_released() { None } else { Some(state.valid_until) }
    }

    /// Returns when the watchdog must next process the lease; `None` once released.
    pub(crate) fn due(&self) -> Option<Moment> {
        let state = self.state();
        let end = state.valid_until;
        match state.phase() {
            LeasePhase::Held => {}
            LeasePhase::Lost | LeasePhase::Detaching => return Some(end),
            LeasePhase::Released { .. } => return None,
        }

        // Even without renewal, the watchdog must settle the lease and detect its expiry.
        let now = state.claim.now();
        let latest = if state.is_settled { end } else { end.min(now.plus(SETTLED_AFTER)) };

        match self.params.renew_every {
            Some(renew_every) if end < state.hold_until => {
                let due = self.next_renewal(renew_every, now, end);
                Some(due.min(latest))
            }
            _ => Some(latest),
        }
    }

    /// Returns when to renew a lock whose validity lasts until `end`.
    fn next_renewal(&self, renew_every: Duration, now: Moment, end: Moment) -> Moment {
        if self.loss.is_at_risk() {
            // Retry more often as expiry approaches, but never in a tight loop.
            let delay = end.since(now).checked_div(4).unwrap_or_default().min(renew_every);
            let min_delay = self.params.node_timeout.min(MIN_RETRY_DELAY);
            return now.plus(delay.max(min_delay));
        }

        // The interval counts from the start of the current validity period.
        let validity = valid_for(self.params.ttl, self.params.drift);
        let due = end.before(validity.saturating_sub(renew_every));

        // Rounding batches the renewals of locks of similar age.
        let slice = SLICE.min(renew_every.checked_div(8).unwrap_or_default());
        due.rounded_down(slice).max(now)
    }

    /// Sets the lease's time in the watchdog's schedule, and returns the previous one.
    pub(super) fn set_scheduled(&self, at: Option<Moment>) -> Option<Moment> {
        mem::replace(&mut self.state().scheduled, at)
    }

    /// Processes the replies that arrived after the grant, to free their memory. Returns `true` on
    /// the first call only.
    pub(super) fn settle(&self) -> bool {
        let mut state = self.state();
        if state.is_settled {
            return false;
        }
        state.is_settled = true;
        state.claim.votes.settle();
        true
    }

    /// Sends a renewal to all nodes and returns its start time, or `None` if the lease has ended.
    /// The watchdog must pass each reply to [`renewal_answered`](Self::renewal_answered).
    pub(crate) fn renew(&self, reply_to: impl Fn(usize) -> ReplyTo) -> Option<Moment> {
        let mut state = self.state();
        let started = state.now_if_valid()?;
        let until = state.valid_until;
        for index in 0..state.claim.quorum().drivers.len() {
            state.claim.renew(&self.params, until, reply_to(index));
        }
        Some(started)
    }

    /// Records a node's reply to a renewal that was sent at `started`.
    pub(crate) fn renewal_answered(&self, index: usize, outcome: &Outcome, started: Moment) {
        if let Err(failure) = outcome {
            self.loss.note_failure(failure);
        }
        self.state().note_renewal(index, &outcome.clone().into(), started, *self.params);
    }

    /// Restores the key on a node, unless the lease has ended. The node's vote counts again from
    /// the next renewal.
    pub(crate) fn repair(&self, reply_to: ReplyTo) {
        let mut state = self.state();
        if state.is_valid() {
            tracing::debug!(
                lock = state.claim.key().as_str(),
                node = %state.claim.quorum().node_name(reply_to.index),
                "repairing a missing key"
            );
            let until = state.valid_until;
            state.claim.renew(&self.params, until, reply_to);
        }
    }

    pub(super) fn is_rejoining(&self, node: usize) -> bool {
        self.state()
            .claim
            .quorum()
            .drivers
            .get(node)
            .is_some_and(|driver| driver.view().is_rejoining())
    }

    /// Applies the nodes' verdict on a renewal that was sent at `started`: extends the validity,
    /// ends the lease as lost, or warns the holder that the lock is at risk. Returns which it was.
    pub(crate) fn judge(&self, verdict: Ownership, started: Moment, params: LockParams) -> Renewed {
        let mut state = self.state();
        let now = state.claim.now();
        if !state.is_held() {
            return Renewed::Lost;
        }

        let renewed = judge_renewal(verdict, started, now, state.valid_until, params);
        match renewed {
            Renewed::Until(until) => {
                if self.loss.is_at_risk() {
                    tracing::debug!(lock = state.claim.key().as_str(), "lock no longer at risk");
                }
                state.extend_validity(until);
                self.loss.renewed();
            }
            // Too few nodes have the key. The remaining keys stay until the validity ends (invariant 3).
            Renewed::Lost if now < state.valid_until => {
                state.lose();
                drop(state);
                self.loss.notify(Reason::Gone);
            }
            // The validity has already ended, so even a confirmed renewal comes too late.
            Renewed::Lost => self.lose_and_release(state, Reason::Expired),
            Renewed::Inconclusive { remaining } => {
                tracing::debug!(
                    lock = state.claim.key().as_str(),
                    ?remaining,
                    "lock at risk: no quorum confirmed its renewal"
                );
                drop(state);
                self.loss.warn();
            }
        }
        renewed
    }

    /// Ends the lease and releases its keys if the validity has expired. Returns whether the lease
    /// has ended, now or earlier.
    pub(crate) fn expire(&self) -> bool {
        let state = self.state();
        if !state.has_expired() {
            return !state.is_held();
        }
        self.lose_and_release(state, Reason::Expired);
        true
    }

    /// Ends the lease immediately, because renewal has shut down.
    pub(crate) fn abandon(&self) {
        self.expire();
        self.lose_and_release(self.state(), Reason::ShutDown);
    }

    fn lose_and_release(&self, mut state: MutexGuard<'_, State>, reason: Reason) {
        if state.is_held() {
            state.lose();
        }
        let is_lost = state.is_lost();
        drop(state);

        if is_lost {
            self.loss.notify(reason);
        }
        self.state().release_keys();
    }

    /// Releases the lock without waiting for replies.
    pub(crate) fn release_in_background(&self) {
        let mut state = self.state();
        if state.is_released() {
            return;
        }

        let expired_unnoticed = state.has_expired() && state.is_held();
        if expired_unnoticed {
            state.lose();
        }
        state.release_keys();
        drop(state);

        // Other tasks may be waiting for the loss signal.
        if expired_unnoticed {
            self.loss.notify(Reason::Expired);
        }
    }

    /// Releases the lock and waits for a majority to confirm that it was still held.
    pub(crate) async fn release(&self) -> Result<(), ReleaseError> {
        self.state().claim.prioritize_release();
        self.release_in_background();
        let (was_lost, round) = {
            let mut state = self.state();
            (state.is_lost(), state.take_release_round())
        };
        // Only the first caller gets the replies to the release.
        let Some(mut round) = round else {
            return Err(ReleaseError::Lost { nodes: self.reports() });
        };

        // `origins` records how this owner got each node's key: by a vote, or by a hand-off from the
        // node's queue after the grant. A handed-off key is weaker evidence that the lock was still held.
        let origins = self.state().claim.origins();
        let decide = |outcomes: &[NodeOutcome]| {
            ownership::after_release(outcomes, &origins, |node| self.is_rejoining(node))
        };
        let verdict = round.decided(self.params.node_timeout, decide).await;

        // A lease that was already lost is reported as lost, even if the nodes still had its key.
        if was_lost {
            self.loss.notify(Reason::Gone);
            return Err(ReleaseError::Lost { nodes: self.reports_of(&mut round) });
        }

        let error = match verdict.unwrap_or(Ownership::Unknown) {
            Ownership::Ours => return Ok(()),
            Ownership::Unknown => ReleaseError::Unconfirmed { nodes: self.reports_of(&mut round) },
            Ownership::Gone => {
                self.loss.notify(Reason::Gone);
                ReleaseError::Lost { nodes: self.reports_of(&mut round) }
            }
        };
        tracing::debug!(lock = self.key().as_str(), cause = %error, "release failed");
        Err(error)
    }

    /// Extends the lock to `params.ttl` in a single round.
    pub(crate) async fn extend(&self, params: LockParams) -> Result<(), ExtendError> {
        if self.expire() {
            return Err(ExtendError::Lost { nodes: None });
        }
        let Some((mut round, started)) = self.start_extension(&params) else {
            return Err(ExtendError::Lost { nodes: None });
        };

        let decide = |outcomes: &[NodeOutcome]| {
            ownership::after_renewal(outcomes, |node| self.is_rejoining(node))
        };
        let verdict = round.decided(params.node_timeout, decide).await;
        self.note_extension(&mut round, started, params);

        let renewed = self.judge(verdict.unwrap_or(Ownership::Unknown), started, params);
        let nodes = self.reports_of(&mut round);
        match renewed {
            Renewed::Until(_) => Ok(()),
            Renewed::Lost => Err(ExtendError::Lost { nodes: Some(nodes) }),
            Renewed::Inconclusive { remaining } => {
                Err(ExtendError::Inconclusive { remaining, nodes })
            }
        }
    }

    /// Sends an extension to all nodes if the lease is valid. Returns its round and start time.
    fn start_extension(&self, params: &LockParams) -> Option<(Round, Moment)> {
        let mut state = self.state();
        let started = state.now_if_valid()?;
        Some((state.claim.extend(params), started))
    }

    /// Records the replies to an extension that was sent at `started`.
    fn note_extension(&self, round: &mut Round, started: Moment, params: LockParams) {
        let mut state = self.state();
        for (index, outcome) in round.outcomes().iter().enumerate() {
            state.note_renewal(index, outcome, started, params);
        }
    }

    fn reports_of(&self, round: &mut Round) -> NodeReports {
        self.state().claim.quorum().reports(round.outcomes())
    }
}

/// Renewals that are due within this time are sent together.
const SLICE: Duration = Duration::from_millis(10);
/// The time after a grant by which all healthy nodes should have replied.
const SETTLED_AFTER: Duration = Duration::from_millis(100);
/// The minimum delay between renewals of a lock at risk, unless the node timeout is shorter.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);

/// A lease shared by the guard and the watchdog.
pub(crate) type SharedLease = Arc<Lease>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        runtime::Clock,
        types::{Defaults, LockOptions},
    };

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[track_caller]
    fn check(verdict: Ownership, judged_after_ms: u64, expected: &str) {
        let params = Defaults::default().params(LockOptions::new().ttl(MS(1_000))).unwrap();
        let started = Clock::System.now();
        let until = started.plus(MS(500));
        let renewed =
            match judge_renewal(verdict, started, started.plus(MS(judged_after_ms)), until, params)
            {
                Renewed::Until(until) => format!("until {:?}", until.since(started)),
                Renewed::Lost => "lost".to_owned(),
                Renewed::Inconclusive { remaining } => format!("{remaining:?} left"),
            };
        assert_eq!(renewed, expected);
    }

    #[test]
    fn validity_is_counted_from_before_the_round_that_renewed_it() {
        check(Ownership::Ours, 0, "until 988ms");
        check(Ownership::Ours, 499, "until 988ms");
        check(Ownership::Unknown, 100, "400ms left");
        check(Ownership::Gone, 100, "lost");
    }

    #[test]
    fn renewal_reply_after_expiry_is_a_loss() {
        for verdict in [Ownership::Ours, Ownership::Gone, Ownership::Unknown] {
            check(verdict, 500, "lost");
            check(verdict, 5_000, "lost");
        }
    }
}
