//! The lifecycle of a granted lock: validity, renewal, loss and release.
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

mod detach;

use std::{mem, sync::Arc, time::Duration};

use super::{Quorum, attempt::Granted, claim::Claim, ownership, round::Round, tally::Verdict};
use crate::{
    backend::{
        loss::{Expiring, LossSignal},
        metrics::Reason,
        redis::driver::ReplyTo,
    },
    runtime::{Moment, Mutex, MutexGuard},
    types::{
        ExtendError, LockParams, NodeOutcome, NodeReports, Outcome, OwnerId, ReleaseError,
        validity::{valid_for, valid_until},
    },
};

#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) params: Arc<LockParams>,
    pub(crate) loss: LossSignal,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    claim: Claim,
    valid_until: Moment,
    /// When `max_hold` is reached.
    hold_until: Moment,
    /// Whether the replies that arrived after the grant have been processed.
    is_settled: bool,
    /// The lease's time in the watchdog's schedule.
    scheduled: Option<Moment>,
    /// Boxed to keep held leases small.
    end: Option<Box<End>>,
}

#[derive(Debug)]
struct End {
    lost: bool,
    /// The release round, until a caller awaits it. `None` while the keys stay (invariant 3).
    releasing: Option<Round>,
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
    verdict: Verdict,
    started: Moment,
    now: Moment,
    until: Moment,
    params: LockParams,
) -> Renewed {
    match verdict {
        // The validity ended before the replies arrived. A lost lock stays lost.
        _ if now >= until => Renewed::Lost,
        Verdict::Ours => Renewed::Until(until.max(valid_until(started, params.ttl, params.drift))),
        Verdict::Gone => Renewed::Lost,
        Verdict::Unknown => Renewed::Inconclusive { remaining: until.since(now) },
    }
}

impl Expiring for Lease {
    /// Returns the remaining validity, or zero once the lease has ended.
    fn remaining(&self) -> Duration {
        let state = self.state();
        if state.end.is_some() {
            Duration::ZERO
        } else {
            state.valid_until.since(state.claim.now())
        }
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
        let valid_until = valid_until.min(hold_until);
        let (is_settled, scheduled, end) = Default::default();
        let state = State { claim, valid_until, hold_until, is_settled, scheduled, end };
        Self { params, loss: LossSignal::default(), state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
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
        (!state.claim.is_released()).then_some(state.valid_until)
    }

    /// Returns when the watchdog must next process the lease; `None` once released.
    pub(crate) fn due(&self) -> Option<Moment> {
        let state = self.state();
        let end = state.valid_until;
        if state.end.is_some() {
            return (!state.claim.is_released()).then_some(end);
        }
        let now = state.claim.now();
        let latest = if state.is_settled { end } else { end.min(now.plus(SETTLED_AFTER)) };
        let may_be_renewed = end < state.hold_until;
        let Some(renew_every) = self.params.renew_every.filter(|_| may_be_renewed) else {
            return Some(latest);
        };
        let due = if self.loss.is_at_risk() {
            // Retry more often as expiry approaches, but never in a tight loop.
            let left = end.since(now);
            let soon = left.checked_div(4).unwrap_or_default().min(renew_every);
            now.plus(soon.max(self.params.node_timeout.min(MIN_RETRY_DELAY)))
        } else {
            // The interval counts from the start of the current validity period.
            let whole = valid_for(self.params.ttl, self.params.drift);
            let due = end.before(whole.saturating_sub(renew_every));
            // Rounding batches the renewals of locks of similar age.
            due.rounded_down(SLICE.min(renew_every.checked_div(8).unwrap_or_default())).max(now)
        };
        Some(due.min(latest))
    }

    /// Sets the lease's time in the watchdog's schedule, and returns the previous one.
    pub(super) fn set_scheduled(&self, at: Option<Moment>) -> Option<Moment> {
        mem::replace(&mut self.state().scheduled, at)
    }

    /// Processes the replies that arrived after the grant, to free their memory. Returns `true` on
    /// the first call only.
    pub(super) fn settle(&self) -> bool {
        let mut state = self.state();
        let settles = !mem::replace(&mut state.is_settled, true);
        if settles {
            state.claim.votes.settle();
        }
        settles
    }

    /// Sends a renewal to all nodes and returns its start time, or `None` if the lease has ended.
    /// The watchdog must pass each reply to [`renewal_answered`](Self::renewal_answered).
    pub(crate) fn renew(&self, reply_to: impl Fn(usize) -> ReplyTo) -> Option<Moment> {
        let mut state = self.state();
        let started = state.claim.now();
        if state.end.is_some() || started >= state.valid_until {
            return None;
        }
        let until = state.valid_until;
        for index in 0..state.claim.quorum().drivers.len() {
            state.claim.renew(&self.params, until, reply_to(index));
        }
        Some(started)
    }

    /// Records a node's reply to a renewal that was sent at `started`.
    pub(crate) fn renewal_answered(&self, index: usize, outcome: &Outcome, started: Moment) {
        self.state().note_renewal(index, &outcome.clone().into(), started, *self.params);
    }

    /// Restores the key on a node, unless the lease has ended. The node's vote counts again from
    /// the next renewal.
    pub(crate) fn repair(&self, reply_to: ReplyTo) {
        let mut state = self.state();
        if state.end.is_none() && state.claim.now() < state.valid_until {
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

    /// Applies the verdict on a renewal that was sent at `started`.
    pub(crate) fn judge(&self, verdict: Verdict, started: Moment, params: LockParams) -> Renewed {
        let mut state = self.state();
        let now = state.claim.now();
        if state.end.is_some() {
            return Renewed::Lost;
        }
        let renewed = judge_renewal(verdict, started, now, state.valid_until, params);
        match renewed {
            Renewed::Until(until) => {
                state.valid_until = until.min(state.hold_until);
                self.loss.renewed();
            }
            Renewed::Lost if now < state.valid_until => {
                state.end = Some(Box::new(End { lost: true, releasing: None }));
                drop(state);
                self.loss.notify(Reason::Gone);
            }
            Renewed::Lost => self.lose_and_release(state, Reason::Expired),
            Renewed::Inconclusive { .. } => {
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
        if state.claim.now() < state.valid_until {
            return state.end.is_some();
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
        let lost =
            state.end.get_or_insert_with(|| Box::new(End { lost: true, releasing: None })).lost;
        drop(state);
        if lost {
            self.loss.notify(reason);
        }
        self.state().end_lease(true);
    }

    /// Releases the lock without waiting for replies.
    pub(crate) fn release_in_background(&self) {
        let mut state = self.state();
        if state.claim.is_released() {
            return;
        }
        let lost = state.claim.now() >= state.valid_until;
        let ends_now = state.end_lease(lost);
        drop(state);
        // Other tasks may be waiting for the loss signal.
        if lost && ends_now {
            self.loss.notify(Reason::Expired);
        }
    }

    /// Releases the lock and waits for a majority to confirm that it was still held.
    pub(crate) async fn release(&self) -> Result<(), ReleaseError> {
        self.release_in_background();
        let (lost, releasing) = {
            let mut state = self.state();
            state.end.as_mut().map_or((true, None), |end| (end.lost, end.releasing.take()))
        };
        let Some(mut round) = releasing else {
            return Err(ReleaseError::Lost { nodes: self.reports() });
        };
        let origins = self.state().claim.origins();
        let decide = |outcomes: &[NodeOutcome]| {
            ownership::after_release(outcomes, &origins, |node| self.is_rejoining(node))
        };
        let verdict = round.decided(self.params.node_timeout, decide).await;
        let nodes = |round: &mut Round| self.state().claim.quorum().reports(round.outcomes());
        match verdict.unwrap_or(Verdict::Unknown) {
            Verdict::Ours if !lost => Ok(()),
            Verdict::Unknown if !lost => {
                Err(ReleaseError::Unconfirmed { nodes: nodes(&mut round) })
            }
            Verdict::Ours | Verdict::Gone | Verdict::Unknown => {
                self.loss.notify(Reason::Gone);
                Err(ReleaseError::Lost { nodes: nodes(&mut round) })
            }
        }
    }

    /// Extends the lock to `params.ttl` in a single round.
    pub(crate) async fn extend(&self, params: LockParams) -> Result<(), ExtendError> {
        if self.expire() {
            return Err(ExtendError::Lost { nodes: None });
        }
        let (mut round, started) = {
            let mut state = self.state();
            let started = state.claim.now();
            if state.end.is_some() || started >= state.valid_until {
                return Err(ExtendError::Lost { nodes: None });
            }
            (state.claim.extend(&params), started)
        };
        let decide = |outcomes: &[NodeOutcome]| {
            ownership::after_renewal(outcomes, |node| self.is_rejoining(node))
        };
        let verdict = round.decided(params.node_timeout, decide).await;
        {
            let mut state = self.state();
            for (index, outcome) in round.outcomes().iter().enumerate() {
                state.note_renewal(index, outcome, started, params);
            }
        }
        let renewed = self.judge(verdict.unwrap_or(Verdict::Unknown), started, params);
        let nodes = self.state().claim.quorum().reports(round.outcomes());
        match renewed {
            Renewed::Until(_) => Ok(()),
            Renewed::Lost => Err(ExtendError::Lost { nodes: Some(nodes) }),
            Renewed::Inconclusive { remaining } => {
                Err(ExtendError::Inconclusive { remaining, nodes })
            }
        }
    }
}

impl State {
    /// Records a node's reply to a renewal sent at `started`. A failure leaves its vote unchanged.
    fn note_renewal(
        &mut self,
        index: usize,
        outcome: &NodeOutcome,
        started: Moment,
        params: LockParams,
    ) {
        if let NodeOutcome::Answered(_) = outcome {
            let until = outcome.is_done().then(|| valid_until(started, params.ttl, params.drift));
            self.claim.renewed(index, until);
        } else if matches!(outcome, NodeOutcome::Failed(failure) if !failure.may_have_run()) {
            self.claim.votes.renewal_not_sent(index);
        }
    }

    /// Ends the lease and releases its keys. Returns `false` if it had already ended.
    fn end_lease(&mut self, lost: bool) -> bool {
        let ends_now = self.end.is_none();
        let end = self.end.get_or_insert_with(|| Box::new(End { lost, releasing: None }));
        if !self.claim.is_released() {
            end.releasing = Some(self.claim.release());
        }
        ends_now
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
    fn check(verdict: Verdict, judged_after_ms: u64, expected: &str) {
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
        check(Verdict::Ours, 0, "until 988ms");
        check(Verdict::Ours, 499, "until 988ms");
        check(Verdict::Unknown, 100, "400ms left");
        check(Verdict::Gone, 100, "lost");
    }

    #[test]
    fn renewal_reply_after_expiry_is_a_loss() {
        for verdict in [Verdict::Ours, Verdict::Gone, Verdict::Unknown] {
            check(verdict, 500, "lost");
            check(verdict, 5_000, "lost");
        }
    }
}
