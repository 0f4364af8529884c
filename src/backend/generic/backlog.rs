//! Decides which of the operations that wait for a slot starts next.
//!
//! They start in order, with two exceptions that only matter in an overload:
//!
//! - Urgent operations get every fourth turn, because most of them can only wait for 3 s.
//! - While callers give up, the first operation is about to be cancelled too, and its work would be
//!   wasted. The newest one starts instead, until the first has outlasted those callers. The reserved
//!   turns can always pass it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::runtime::Moment;

/// The turns between two that are reserved. A flood of urgent operations thus slows the others by a quarter.
const TURNS_IN_ORDER: u32 = 3;
/// Callers with the same timeout reach the queue at different points of it, so their waits differ a little.
const TOLERANCE: f64 = 1.125;

/// How an operation is ordered among the queued ones of its class.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// Behind all of them. A caller's extensions therefore cannot starve renewals, or be starved.
    Arrival,
    /// By the expiry of its lock, which is this far away.
    Expiry(Duration),
    /// Like `Arrival`, but it may pass operations that are about to be cancelled.
    Independent,
    /// Like `Independent`, but it also gets the reserved turns.
    Urgent,
}

/// A place in the queue. The smallest one is the first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    deadline: Option<Moment>,
    arrival: u64,
}

struct Queued<T> {
    since: Moment,
    value: T,
}

/// The latest caller that was cancelled in the queue.
#[derive(Clone, Copy)]
struct Cancellation {
    at: Moment,
    waited: Duration,
}

pub(super) struct Backlog<T> {
    queued: BTreeMap<Position, Queued<T>>,
    /// Includes the urgent operations.
    independent: BTreeSet<Position>,
    urgent: BTreeSet<Position>,
    arrivals: u64,
    turns_until_reserved: u32,
    cancellation: Option<Cancellation>,
}

impl<T> Default for Backlog<T> {
    fn default() -> Self {
        Self {
            queued: BTreeMap::new(),
            independent: BTreeSet::new(),
            urgent: BTreeSet::new(),
            arrivals: 0,
            turns_until_reserved: 0,
            cancellation: None,
        }
    }
}

impl<T> Backlog<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    pub(super) fn push(&mut self, order: Order, value: T, now: Moment) -> Position {
        let deadline = match order {
            Order::Expiry(remaining) => Some(now.plus(remaining)),
            Order::Arrival | Order::Independent | Order::Urgent => {
                self.queued.last_key_value().and_then(|(last, _)| last.deadline)
            }
        };
        let position = Position { deadline, arrival: self.arrivals };
        self.arrivals = self.arrivals.wrapping_add(1);

        self.queued.insert(position, Queued { since: now, value });
        if matches!(order, Order::Independent | Order::Urgent) {
            self.independent.insert(position);
        }
        if order == Order::Urgent {
            self.urgent.insert(position);
        }
        position
    }

    /// Removes the operation whose turn is next.
    pub(super) fn pop(&mut self, now: Moment) -> Option<T> {
        let reserved = self.urgent.first().filter(|_| self.turns_until_reserved == 0);
        if let Some(&urgent) = reserved {
            self.turns_until_reserved = TURNS_IN_ORDER;
            return self.remove(urgent);
        }

        let (first, Queued { since, .. }) = self.queued.first_key_value()?;
        let newest = self.independent.last().filter(|_| self.may_be_cancelled(*since, now));
        let next = *newest.unwrap_or(first);
        self.turns_until_reserved = self.turns_until_reserved.saturating_sub(1);
        self.remove(next)
    }

    /// Returns `None` if the operation has already left the queue.
    pub(super) fn remove(&mut self, position: Position) -> Option<T> {
        self.independent.remove(&position);
        self.urgent.remove(&position);
        Some(self.queued.remove(&position)?.value)
    }

    /// Records that a caller was cancelled after it had `waited` in the queue.
    pub(super) fn cancelled(&mut self, waited: Duration, now: Moment) {
        self.cancellation = Some(Cancellation { at: now, waited });
    }

    /// Whether an operation that has been queued `since` then may have a timeout like the latest
    /// cancelled one. A cancellation counts for as long as its caller had waited.
    fn may_be_cancelled(&self, since: Moment, now: Moment) -> bool {
        let Some(Cancellation { at, waited }) = self.cancellation else { return false };
        now.since(at) < waited && now.since(since) < waited.mul_f64(TOLERANCE)
    }
}

#[cfg(test)]
mod tests {
    use super::{Order::*, *};

    fn at(ms: u64) -> Moment {
        Moment::ORIGIN.plus(Duration::from_millis(ms))
    }

    /// Queues operations at 1 s, and returns their indices in the order in which they start `now`.
    fn starts(mut backlog: Backlog<usize>, orders: &[Order], now: Moment) -> Vec<usize> {
        for (index, order) in orders.iter().enumerate() {
            backlog.push(*order, index, at(1_000));
        }
        std::iter::from_fn(|| backlog.pop(now)).collect()
    }

    #[test]
    fn urgent_operations_get_every_fourth_turn() {
        let orders = [Arrival, Independent, Arrival, Independent, Urgent, Urgent, Urgent];
        assert_eq!(starts(Backlog::default(), &orders, at(1_000)), [4, 0, 1, 2, 5, 3, 6]);
    }

    #[test]
    fn only_operations_that_may_soon_be_cancelled_are_passed() {
        let after_cancellation = |cancelled_at, now| {
            let mut backlog = Backlog::default();
            backlog.cancelled(Duration::from_secs(1), at(cancelled_at));
            starts(backlog, &[Independent, Independent, Arrival], at(now))
        };

        assert_eq!(after_cancellation(1_500, 1_900), [1, 0, 2]);
        assert_eq!(after_cancellation(1_500, 2_200), [0, 1, 2], "they have outlasted that caller");
        assert_eq!(after_cancellation(500, 1_900), [0, 1, 2], "callers no longer give up");
    }
}
