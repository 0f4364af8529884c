//! Decides which callers start, from the [`Window`] and one [`Queue`] for each kind of call.
//!
//! A queued caller is *offered* its turn, and starts when it is next polled. Offers lapse at each
//! tick, so a future that is no longer polled takes nothing from the window.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    Limits,
    queue::{Id, Queue},
    window::{Cost, Window},
};
use crate::types::{LockParams, options::Precedence};

/// The interval between the attempts of all waiters in an outage. It is a lone waiter's first backoff.
const OUTAGE_INTERVAL: Duration = Duration::from_millis(20);

/// With these, the smallest window passes 1,000 futures in four ticks, and 10,000 in six.
const OFFER_GROWTH: u32 = 4;
const MAX_ROUNDS_OF_OFFERS: u32 = 1024;

/// While callers give up, the tolerated delay is this share of their wait. They queue for a quarter of it, and a
/// call takes two to four round trips.
const SHARE_OF_PATIENCE: f64 = 0.2;

/// Each kind of call has its own queue, so a flood of one kind starves no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A later request of a waiter, whose queue entries on the nodes expire after 5 s.
    Poll,
    /// A step of a call that has a lock or a ticket.
    Step,
    /// A read, a semaphore's search, or `try_acquire`.
    Lookup,
    /// An attempt of an election, a scheduled job or a caller that has another lock.
    Urgent,
    /// An attempt of any other waiter.
    New,
}

/// The order in which the kinds take turns. Work that has begun gets more, because it frees locks.
const TURNS: [Kind; 8] = [
    Kind::Poll,
    Kind::Step,
    Kind::Urgent,
    Kind::Lookup,
    Kind::Poll,
    Kind::Step,
    Kind::Urgent,
    Kind::New,
];

impl Kind {
    /// The kind of an acquisition's attempts.
    pub(crate) fn of(params: &LockParams) -> Self {
        // Only a caller that has a lock, or a share of the reserve, ignores the load of renewals.
        match (params.wait.is_zero(), params.ignores_load) {
            (true, true) => Self::Step,
            (true, false) => Self::Lookup,
            (false, true) => Self::Urgent,
            (false, false) if params.precedence == Precedence::High => Self::Urgent,
            (false, false) => Self::New,
        }
    }

    /// The other kinds fail at once in an outage.
    pub(super) fn waits_for_quorum(self) -> bool {
        matches!(self, Self::Urgent | Self::New)
    }
}

/// One caller's request for a turn.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) kind: Kind,
    pub(super) cost: Cost,
    pub(super) id: Id,
    pub(super) since: Instant,
}

/// `W` wakes a queued caller.
#[derive(Debug)]
pub(super) struct Gate<W> {
    pub(super) window: Window,
    queues: Queues<(Cost, W)>,
    /// The index in [`TURNS`].
    turn: usize,
    /// The offers since the last tick whose callers have not been polled.
    offered: Cost,
    /// The ticks in a row that have found offers, without one being accepted.
    ignored_ticks: u32,
    next_in_outage: Instant,
    max_delay: Duration,
}

#[derive(Debug)]
struct Queues<T>([Queue<T>; 5]);

impl<T> Queues<T> {
    fn of(&mut self, kind: Kind) -> &mut Queue<T> {
        let [polls, steps, lookups, urgent, new] = &mut self.0;
        match kind {
            Kind::Poll => polls,
            Kind::Step => steps,
            Kind::Lookup => lookups,
            Kind::Urgent => urgent,
            Kind::New => new,
        }
    }
}

impl<W> Gate<W> {
    pub(super) fn new(limits: Limits, now: Instant) -> Self {
        Self {
            window: Window::new(limits.initial, limits.ceiling, now),
            queues: Queues(Default::default()),
            turn: 0,
            offered: Cost::default(),
            next_in_outage: now,
            max_delay: limits.max_delay,
            ignored_ticks: 0,
        }
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queues.0.iter().all(Queue::is_empty)
    }

    /// The longest delay on the nodes that neither times out nor makes callers give up.
    pub(super) fn max_delay(&self, now: Instant) -> Duration {
        let usual = self.max_delay;
        let patience = self.queues.0.iter().filter_map(|queue| queue.patience(now)).min();
        patience.map_or(usual, |wait| wait.mul_f64(SHARE_OF_PATIENCE).min(usual))
    }

    /// Starts a new caller if it need not queue. The other kinds may be waiting for an outage to end.
    pub(super) fn try_start(
        &mut self,
        kind: Kind,
        cost: Cost,
        is_outage: bool,
        now: Instant,
    ) -> bool {
        let may_start = !self.has_queued()
            && self.window.has_room(cost, self.offered, now)
            && self.take_turn_in_outage(kind, is_outage, now);
        if may_start {
            self.window.start(cost, now);
        }
        may_start
    }

    pub(super) fn enqueue(&mut self, caller: &Caller, waker: W) {
        self.queues.of(caller.kind).push(caller.id.clone(), caller.since, (caller.cost, waker));
    }

    /// Removes a caller that has timed out or was cancelled. Any offer to it lapses with the next tick.
    pub(super) fn leave(&mut self, caller: &Caller, now: Instant) {
        self.queues.of(caller.kind).leave(&caller.id, now);
    }

    #[cfg(any(feature = "etcd", feature = "postgres"))]
    pub(super) fn gave_up(&mut self, kind: Kind, since: Instant, now: Instant) {
        self.queues.of(kind).gave_up(since, now);
    }

    /// Starts a caller that has been offered its turn, unless others have filled the window since.
    pub(super) fn accept(&mut self, cost: Cost, now: Instant) -> bool {
        self.offered = self.offered.minus(cost);
        self.ignored_ticks = 0;
        let may_start = self.window.has_room(cost, Cost::default(), now);
        if may_start {
            self.window.start(cost, now);
        }
        may_start
    }

    /// Returns how often this tick lets the offers lapse and makes new ones. That grows while they
    /// are ignored, so that a caller soon passes any number of futures that are not polled.
    pub(super) fn rounds_of_offers(&mut self) -> u32 {
        let is_ignored = self.offered != Cost::default();
        self.ignored_ticks = if is_ignored { self.ignored_ticks.saturating_add(1) } else { 0 };
        OFFER_GROWTH.saturating_pow(self.ignored_ticks).min(MAX_ROUNDS_OF_OFFERS)
    }

    pub(super) fn lapse_offers(&mut self) {
        self.offered = Cost::default();
    }

    /// Takes the next caller from its queue, if the window has room for it.
    pub(super) fn offer(&mut self, is_outage: bool, now: Instant) -> Option<W> {
        for (turn, kind) in TURNS.into_iter().enumerate().cycle().skip(self.turn).take(TURNS.len())
        {
            let Some((id, (cost, _))) = self.queues.of(kind).next(now) else { continue };
            // Passing it with a smaller request could starve it.
            if !self.window.has_room(*cost, self.offered, now) {
                return None;
            }
            let id = id.clone();
            if !self.take_turn_in_outage(kind, is_outage, now) {
                continue;
            }

            let (cost, waker) = self.queues.of(kind).take(&id)?;
            self.offered = self.offered.plus(cost);
            self.turn = turn.wrapping_add(1);
            return Some(waker);
        }
        None
    }

    /// Empties the queues, which drops each caller's waker.
    pub(super) fn clear(&mut self) {
        self.queues = Queues(Default::default());
    }

    /// An outage fails attempts at once, so the window alone would let every waiter retry.
    fn take_turn_in_outage(&mut self, kind: Kind, is_outage: bool, now: Instant) -> bool {
        if !is_outage || !kind.waits_for_quorum() {
            return true;
        }
        if now < self.next_in_outage {
            return false;
        }
        self.next_in_outage = now.checked_add(OUTAGE_INTERVAL).unwrap_or(now);
        self.window.restart();
        true
    }
}
