//! Decides which calls get a store's private connections, and when another one is opened.
//!
//! Each busy connection lengthens the replies of an overloaded server, for all its clients. A call
//! therefore waits for the next free connection, while their number doubles in the background.
//!
//! The server is *congested* while both the latest handshake and the latest call were slow. A slow
//! disk or a blocked row delays no handshake, and a slow DNS lookup no call. During a congestion:
//!
//! - One connection is left to the urgent calls, and stays open if other calls time out.
//! - The other calls stop opening connections, and give up before they could time out on one.

use std::{collections::BTreeSet, time::Duration};

use crate::runtime::Moment;

/// A handshake or a call is slow if it takes this much longer than two of the fastest handshakes.
const SLOW_MARGIN: Duration = Duration::from_millis(250);
/// An older attempt to connect may never end, as after a failover.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// How often a handshake tests whether a congestion has ended.
const RETEST_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// Renewals and probes.
    High,
    /// A call that is refused if it still waits at this time, during a congestion.
    Until(Moment),
    Normal,
}

/// A waiting call. They are served in this order.
pub(super) type Waiter = (Urgency, u64);

#[derive(Debug, Default)]
pub(super) struct Demand {
    pub(super) in_use: usize,
    waiting: BTreeSet<Waiter>,
    arrivals: u64,
    /// When each attempt to connect has started, in order.
    opening: Vec<Moment>,
    last_opened: Moment,
    fastest_handshake: Option<Duration>,
    was_handshake_slow: bool,
    was_call_slow: bool,
}

impl Demand {
    pub(super) fn enter(&mut self, urgency: Urgency) -> Waiter {
        self.arrivals = self.arrivals.wrapping_add(1);
        self.waiting.insert((urgency, self.arrivals));
        (urgency, self.arrivals)
    }

    pub(super) fn leave(&mut self, waiter: Waiter) {
        self.waiting.remove(&waiter);
    }

    pub(super) fn is_congested(&self) -> bool {
        self.was_handshake_slow && self.was_call_slow
    }

    /// Whether the waiter gets one of the `idle` connections.
    pub(super) fn may_take(&self, waiter: Waiter, idle: usize) -> bool {
        self.waiting.range(..waiter).count() < self.available_to(waiter, idle)
    }

    /// Whether a waiter that gets no idle connection opens another one.
    pub(super) fn may_open(&self, waiter: Waiter, idle: usize, now: Moment) -> bool {
        let available = self.available_to(waiter, idle);
        let usable = available.saturating_add(self.in_use);
        let is_stuck = !self.opening.is_empty() && !self.is_opening(now);
        let is_urgent = matches!(waiter, (Urgency::High, _)) && !self.is_congested();
        if is_stuck && (usable == 0 || is_urgent) {
            return true;
        }

        let ahead = self.waiting.range(..waiter).count();
        if ahead < available.saturating_add(self.opening.len()) {
            return false;
        }

        let limit = match waiter {
            _ if is_urgent => usize::MAX,
            _ if !self.is_congested() => usable.max(1),
            (Urgency::High, _) => 1,
            _ => usize::from(usable == 0 || now.since(self.last_opened) >= RETEST_AFTER),
        };
        self.opening.len() < limit
    }

    pub(super) fn must_give_up(&self, (urgency, _): Waiter, now: Moment) -> bool {
        self.is_congested() && matches!(urgency, Urgency::Until(end) if end <= now)
    }

    fn available_to(&self, (urgency, _): Waiter, idle: usize) -> usize {
        let is_one_reserved = self.is_congested() && urgency != Urgency::High;
        idle.saturating_sub(is_one_reserved.into())
    }

    /// Whether an attempt to connect is under way that is not stuck.
    pub(super) fn is_opening(&self, now: Moment) -> bool {
        self.opening.last().is_some_and(|started| now.since(*started) < STUCK_AFTER)
    }

    pub(super) fn opening_started(&mut self, now: Moment) {
        self.opening.push(now);
        self.last_opened = now;
    }

    pub(super) fn opening_ended(&mut self, started: Moment) {
        if let Some(index) = self.opening.iter().position(|other| *other == started) {
            self.opening.remove(index);
        }
    }

    pub(super) fn handshake_took(&mut self, took: Duration) {
        self.fastest_handshake = Some(self.fastest_handshake.unwrap_or(took).min(took));
        self.was_handshake_slow = self.is_slow(took);
    }

    pub(super) fn call_took(&mut self, took: Duration) {
        self.was_call_slow = self.is_slow(took);
    }

    fn is_slow(&self, took: Duration) -> bool {
        let fastest = self.fastest_handshake.unwrap_or_default();
        took > fastest.saturating_mul(2).saturating_add(SLOW_MARGIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;
    const START: Moment = Moment::ORIGIN;

    /// Returns the demand after a handshake and a call that took this many milliseconds.
    fn after(handshake: u64, call: u64) -> Demand {
        let mut demand = Demand::default();
        demand.handshake_took(MS(10));
        demand.handshake_took(MS(handshake));
        demand.call_took(MS(call));
        demand
    }

    /// Returns how many of ten new waiters open a connection.
    fn openers(demand: &mut Demand, urgency: Urgency, idle: usize, now: Moment) -> usize {
        let before = demand.opening.len();
        for _ in 0..10 {
            let waiter = demand.enter(urgency);
            if demand.may_open(waiter, idle, now) {
                demand.opening_started(now);
            }
        }
        demand.opening.len() - before
    }

    #[test]
    fn connections_double_unless_both_handshakes_and_calls_are_slow() {
        for (handshake, call, expected) in [(10, 10, 3), (900, 10, 3), (10, 900, 3), (900, 900, 0)]
        {
            let mut demand = Demand { in_use: 3, ..after(handshake, call) };
            assert_eq!(openers(&mut demand, Urgency::Normal, 0, START), expected);
        }
    }

    #[test]
    fn congestion_leaves_one_connection_to_urgent_calls() {
        let mut demand = after(900, 900);
        let normal = demand.enter(Urgency::Until(START.plus(MS(5))));
        assert!(!demand.may_take(normal, 1) && demand.may_take(normal, 2));
        assert!(demand.may_open(normal, 1, START));
        assert!(
            !demand.must_give_up(normal, START) && demand.must_give_up(normal, START.plus(MS(5)))
        );

        let urgent = demand.enter(Urgency::High);
        assert!(demand.may_take(urgent, 1) && !demand.may_take(normal, 2));
    }

    #[test]
    fn congestion_is_retested_with_one_handshake() {
        let mut demand = Demand { in_use: 3, ..after(900, 900) };
        assert_eq!(openers(&mut demand, Urgency::Normal, 0, START.plus(RETEST_AFTER)), 1);
    }

    #[test]
    fn stuck_attempt_is_repeated_once_per_second() {
        for mut demand in [Demand::default(), after(900, 900)] {
            for second in 0..3 {
                assert_eq!(
                    openers(&mut demand, Urgency::Normal, 0, START.plus(MS(1_000 * second))),
                    1
                );
            }
        }
    }
}
