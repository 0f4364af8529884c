//! The lifecycle of a granted lock: validity, renewal, loss and release.
//!
//! A lease starts in the phase `Held`, and *ends* when it leaves that phase.
//!
//! | From | Event | To |
//! |---|---|---|
//! | `Held` | A quorum [confirms a renewal](Lease::judge) in time | `Held` |
//! | `Held` | A renewal [finds the key on too few nodes](Lease::judge) | `Lost`, which keeps its keys |
//! | `Held` | The validity [expires](Lease::expire), or the client [shuts down](Lease::abandon) | `Lost`, then `Released` |
//! | `Held` | The client shuts down, and [cannot stop](Lease::leave_to_expire) the holder | `Released`, although the keys stay |
//! | `Held` | The holder [detaches](Lease::detach) the lock | `Detaching` |
//! | `Held`, `Lost` | The holder [releases](Lease::release_in_background) the lock or drops its guard | `Released` |
//! | `Detaching` | The swap succeeds, fails or is cancelled | `Released` |
//! | `Lost`, `Detaching` | The validity expires, or the client shuts down | `Released` |
//!
//! The guard and the watchdog share the lease. Requests are queued under its mutex, and the drivers
//! preserve their order, so a renewal cannot follow the release.
//!
//! Invariants, in addition to those of [`LeaseState`](crate::backend::redis::safety::LeaseState):
//!
//! 1. An ended lease is released on every node that may have its key. If it is lost early, the keys
//!    stay until the validity ends or the guard is dropped, because the holder may rely on the
//!    validity reported earlier. The keys of a holder that a shutdown cannot stop are left to expire.
//! 2. A loss is signalled before the keys are released, because another thread sends the requests.
//!    The exception is an expiry that the holder's own release detects.

mod state;
mod detach;

use std::{mem, sync::Arc, time::Duration};

use self::state::State;
use super::{Quorum, attempt::Granted, ownership, round::Round};
use crate::{
    backend::{
        limits::throttle::Slot,
        loss::{Expiring, LossSignal},
        redis::{
            driver::{ReleaseKind, ReplyTo},
            safety::{Reply, tally::Ownership},
        },
        telemetry::{loss_log::Terms, metrics::Reason},
    },
    runtime::{Moment, Mutex, MutexGuard},
    types::{
        ExtendError, Key, LockParams, NodeOutcome, NodeReports, OwnerId, ReleaseError,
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
    /// The validity lasts at least as long as the renewal requested, or until `max_hold`.
    Extended,
    /// The lock is permanently lost.
    Lost,
    /// Too few nodes replied. The validity is unchanged.
    Inconclusive { remaining: Duration },
}

/// Evaluates a renewal that requested validity until `wanted`, for a lock whose validity now ends at `until`.
fn judge_renewal(ownership: Ownership, wanted: Moment, now: Moment, until: Moment) -> Renewed {
    match ownership {
        // The validity ended before the replies arrived. A lost lock stays lost.
        _ if now >= until => Renewed::Lost,
        Ownership::Gone => Renewed::Lost,
        Ownership::Ours if until >= wanted => Renewed::Extended,
        // A node that confirmed the renewal may have lost its vote since.
        Ownership::Ours | Ownership::Unknown => {
            Renewed::Inconclusive { remaining: until.since(now) }
        }
    }
}

impl Expiring for Lease {
    /// Returns the remaining validity, or zero once the lease has ended.
    fn remaining(&self) -> Duration {
        let state = self.state();
        state.lease().remaining(state.claim.now())
    }

    fn loss(&self) -> &LossSignal {
        &self.loss
    }
}

impl Lease {
    pub(crate) fn new(granted: Granted, params: Arc<LockParams>) -> Self {
        let Granted { mut claim, started, .. } = granted;
        claim.hold_ttl(params.ttl);
        let loss = LossSignal::default();
        loss.set_terms(Terms::new(&params, started));
        Self { params, loss, state: Mutex::new(State::new(claim)) }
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
        if state.lease().is_released() { None } else { Some(state.lease().valid_until()) }
    }

    /// Returns when the watchdog must next process the lease; `None` once released.
    pub(crate) fn due(&self) -> Option<Moment> {
        let state = self.state();
        let end = state.lease().valid_until();
        if state.lease().is_released() {
            return None;
        }
        // A lost or detaching lease is released when its validity ends.
        if !state.lease().is_held() {
            return Some(end);
        }

        // Even without renewal, the watchdog must settle the lease and detect its expiry.
        let now = state.claim.now();
        let latest = if state.is_settled { end } else { end.min(now.plus(SETTLED_AFTER)) };

        let Some(renew_every) = self.params.renew_every else { return Some(latest) };
        let has_reached_max_hold = end >= state.lease().hold_until();
        if has_reached_max_hold {
            return Some(latest);
        }

        let due = self.next_renewal(renew_every, now, end);
        Some(due.min(latest))
    }

    /// Returns when to renew a lock whose validity lasts until `end`.
    fn next_renewal(&self, renew_every: Duration, now: Moment, end: Moment) -> Moment {
        if self.loss.is_at_risk() {
            // Retry more often as expiry approaches, but never in a tight loop.
            let remaining = end.since(now);
            let share = remaining.checked_div(RETRY_DELAY_DIVISOR).unwrap_or_default();
            let delay = share.min(renew_every);
            let min_delay = self.params.node_timeout.min(MIN_RETRY_DELAY);
            return now.plus(delay.max(min_delay));
        }

        // The interval counts from the start of the current validity period.
        let validity = valid_for(self.params.ttl, self.params.drift);
        let remaining_when_due = validity.saturating_sub(renew_every);
        let due = end.before(remaining_when_due);

        // Rounding batches the renewals of locks of similar age.
        let longest_slice = renew_every.checked_div(MIN_SLICES_PER_INTERVAL).unwrap_or_default();
        let slice = SLICE.min(longest_slice);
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
        for index in 0..state.claim.quorum().drivers.len() {
            state.claim.renew(&self.params, started, reply_to(index));
        }
        Some(started)
    }

    /// Records a node's reply to a renewal, and returns the outcome for the round.
    pub(crate) fn renewal_answered(&self, reply: &Reply) -> NodeOutcome {
        if let Err(failure) = reply.outcome() {
            self.loss.note_failure(failure);
        }
        let mut state = self.state();
        state.note_renewal(reply.node(), &reply.outcome().clone().into());
        state.record_renewal(reply)
    }

    /// Restores the key on a node, unless the lease has ended. The node's vote counts again from
    /// the next renewal.
    pub(crate) fn repair(&self, reply_to: ReplyTo) {
        let mut state = self.state();
        if let Some(now) = state.now_if_valid() {
            tracing::debug!(
                lock = state.claim.key().as_str(),
                node = %state.claim.quorum().node_name(reply_to.index()),
                "repairing a missing key"
            );
            state.claim.renew(&self.params, now, reply_to);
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
        if !state.lease().is_held() {
            return Renewed::Lost;
        }

        // The validity follows the recorded votes, whatever the verdict claims.
        if verdict == Ownership::Ours {
            state.claim.lease_mut().extend(now);
        }
        let wanted = valid_until(started, params.ttl, params.drift).min(state.lease().hold_until());
        let renewed = judge_renewal(verdict, wanted, now, state.lease().valid_until());
        match renewed {
            Renewed::Extended => {
                if self.loss.is_at_risk() {
                    tracing::debug!(lock = state.claim.key().as_str(), "lock no longer at risk");
                }
                self.loss.renewed();
            }
            // Too few nodes have the key. The remaining keys stay until the validity ends (invariant 1).
            Renewed::Lost if now < state.lease().valid_until() => {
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
            return !state.lease().is_held();
        }
        self.lose_and_release(state, Reason::Expired);
        true
    }

    /// Ends the lease immediately, because renewal has shut down.
    pub(crate) fn abandon(&self) {
        self.expire();
        self.lose_and_release(self.state(), Reason::ShutDown);
    }

    /// Ends the lease as lost, and never releases its keys.
    pub(crate) fn leave_to_expire(&self) {
        let mut state = self.state();
        state.lose();
        // The keys can only be released with this value.
        drop(state.claim.lease_mut().release());
    }

    fn lose_and_release(&self, mut state: MutexGuard<'_, State>, reason: Reason) {
        state.lose();
        let is_lost = state.lease().is_lost();
        drop(state);

        if is_lost {
            self.loss.notify(reason);
        }
        self.state().release_keys();
    }

    /// Releases the lock without waiting for replies.
    pub(crate) fn release_in_background(&self) {
        let mut state = self.state();
        if state.lease().is_released() {
            return;
        }

        let expired_unnoticed = state.has_expired() && state.lease().is_held();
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
        self.state().claim.release_kind = ReleaseKind::Awaited;
        self.release_in_background();
        let (was_lost, round) = {
            let mut state = self.state();
            (state.lease().is_lost(), state.release_round.take())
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
        let Some((mut round, started)) = self.start_extension(&params, None) else {
            return Err(ExtendError::Lost { nodes: None });
        };

        let verdict = self.await_extension(&mut round, params.node_timeout).await;
        self.note_extension(&mut round);

        let renewed = self.judge(verdict, started, params);
        let nodes = self.reports_of(&mut round);
        match renewed {
            Renewed::Extended => Ok(()),
            Renewed::Lost => Err(ExtendError::Lost { nodes: Some(nodes) }),
            Renewed::Inconclusive { remaining } => {
                Err(ExtendError::Inconclusive { remaining, nodes })
            }
        }
    }

    pub(crate) fn is_reader(&self) -> bool {
        self.state().lease().key().is_reader()
    }

    /// Makes the holder a reader, and lets the waiting readers in. A renewal converts any node that this misses.
    pub(crate) async fn downgrade(&self) {
        self.state().claim.lease_mut().downgrade();
        self.extend(*self.params).await.ok();
        self.state().claim.admit_readers();
    }

    /// Sends an extension to all nodes if the lease is valid. Returns its round and start time.
    fn start_extension(&self, params: &LockParams, slot: Option<Slot>) -> Option<(Round, Moment)> {
        let mut state = self.state();
        let started = state.now_if_valid()?;
        Some((state.claim.extend(params, started, slot), started))
    }

    /// Records the replies to an extension until they decide its round.
    async fn await_extension(&self, round: &mut Round, node_timeout: Duration) -> Ownership {
        let record = |reply: &Reply| self.state().record_renewal(reply);
        let decide = |outcomes: &[NodeOutcome]| self.ownership(outcomes);
        round.decided_with(node_timeout, record, decide).await.unwrap_or(Ownership::Unknown)
    }

    /// Returns what the outcomes of a renewal prove, or `None` if that depends on further replies.
    fn ownership(&self, outcomes: &[NodeOutcome]) -> Option<Ownership> {
        ownership::after_renewal(outcomes, |node| self.is_rejoining(node))
    }

    /// Notes the final outcomes of an extension, for the log and the release, and returns them.
    fn note_extension<'a>(&self, round: &'a mut Round) -> &'a [NodeOutcome] {
        let mut state = self.state();
        let outcomes = round.outcomes_with(|reply| state.record_renewal(reply));
        for (index, outcome) in outcomes.iter().enumerate() {
            state.note_renewal(index, outcome);
        }
        outcomes
    }

    fn reports_of(&self, round: &mut Round) -> NodeReports {
        self.state().claim.quorum().reports(round.outcomes())
    }
}

/// Renewals that are due within this time are sent together.
const SLICE: Duration = Duration::from_millis(10);
/// A short renewal interval gets shorter slices, so that rounding takes little of it.
const MIN_SLICES_PER_INTERVAL: u32 = 8;
/// A lock at risk is renewed again after its remaining validity divided by this.
const RETRY_DELAY_DIVISOR: u32 = 4;
/// The time after a grant by which all healthy nodes should have replied.
const SETTLED_AFTER: Duration = Duration::from_millis(100);
/// The minimum delay between renewals of a lock at risk, unless the node timeout is shorter.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);

/// A lease shared by the guard and the watchdog.
pub(crate) type SharedLease = Arc<Lease>;

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::ORIGIN.plus(Duration::from_millis(ms))
    }

    #[test]
    fn renewal_succeeds_only_if_it_extended_the_validity() {
        let judge = |ownership, until| judge_renewal(ownership, at(988), at(100), at(until));
        let inconclusive = Renewed::Inconclusive { remaining: Duration::from_millis(400) };
        assert_eq!(judge(Ownership::Ours, 988), Renewed::Extended);
        assert_eq!(judge(Ownership::Ours, 500), inconclusive);
        assert_eq!(judge(Ownership::Unknown, 500), inconclusive);
        assert_eq!(judge(Ownership::Gone, 500), Renewed::Lost);
    }

    #[test]
    fn renewal_reply_after_expiry_is_a_loss() {
        for ownership in [Ownership::Ours, Ownership::Gone, Ownership::Unknown] {
            for now in [500, 5_000] {
                assert_eq!(judge_renewal(ownership, at(988), at(now), at(500)), Renewed::Lost);
            }
        }
    }
}
