//! Decides which calls get a store's private connections, and when another one is opened.
//!
//! Each busy connection lengthens the replies of an overloaded server, for all its clients. A call
//! therefore waits for the next free connection, while their number doubles in the background.
//!
//! The server is *congested* while it replies, but both the latest handshake and the latest call were
//! slow. A slow disk or a blocked row delays no handshake, and a slow DNS lookup no call. During a congestion:
//!
//! - One connection is left to the urgent calls, and stays open if other calls time out.
//! - The other calls stop opening connections, and give up before they could time out on one.

use std::{collections::BTreeSet, time::Duration};

use crate::runtime::Moment;

/// A handshake or a call is slow if it takes this much longer than two of the fastest handshakes. The
/// margin for calls tolerates a link that has become slower.
const HANDSHAKE_MARGIN: Duration = Duration::from_millis(250);
const CALL_MARGIN: Duration = Duration::from_millis(700);
/// A server that has not replied for this long is down or stalled, and not congested.
const SILENT_AFTER: Duration = Duration::from_secs(3);
/// If even the fastest handshake takes this long, doubling would make a burst time out.
const DISTANT: Duration = Duration::from_millis(150);
/// So many handshakes with a distant server run at once.
const DISTANT_HANDSHAKES: usize = 8;
/// An older attempt to connect may never end, as after a failover.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// How often a handshake tests whether a congestion has ended.
const RETEST_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// Renewals and probes.
    High,
    /// A call that is refused if it still waits at this time, during a congestion.
    #[cfg_attr(
        not(any(feature = "mysql", test)),
        expect(dead_code, reason = "SQLite refuses no call")
    )]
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
    last_reply: Moment,
    /// Whether the latest handshake has failed, as at the server's connection limit.
    pub(super) is_refusing: bool,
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

    pub(super) fn is_congested(&self, now: Moment) -> bool {
        self.was_handshake_slow && self.was_call_slow && now.since(self.last_reply) < SILENT_AFTER
    }

    /// Whether the waiter gets one of the `idle` connections.
    pub(super) fn may_take(&self, waiter: Waiter, idle: usize, now: Moment) -> bool {
        self.waiting.range(..waiter).count() < self.available_to(waiter, idle, now)
    }

    /// Whether a waiter that gets no idle connection opens another one.
    pub(super) fn may_open(&self, waiter: Waiter, idle: usize, now: Moment) -> bool {
        let (urgency, _) = waiter;
        let available = self.available_to(waiter, idle, now);
        let usable = available.saturating_add(self.in_use);

        // Only a call's own attempt shows it why the server refuses connections.
        if usable == 0 && self.is_refusing {
            return true;
        }

        // A stuck attempt serves no waiter, so one that depends on it starts another.
        let is_stuck = !self.opening.is_empty() && !self.is_opening(now);
        let cannot_wait = urgency == Urgency::High && !self.is_congested(now);
        if is_stuck && (usable == 0 || cannot_wait) {
            return true;
        }

        // The attempts under way serve the first waiters.
        let ahead = self.waiting.range(..waiter).count();
        let is_served = ahead < available.saturating_add(self.opening.len());
        !is_served && self.opening.len() < self.max_handshakes(urgency, usable, now)
    }

    /// Returns how many attempts to connect may be under way, for a waiter with `usable` connections.
    fn max_handshakes(&self, urgency: Urgency, usable: usize, now: Moment) -> usize {
        let is_urgent = urgency == Urgency::High;
        if self.is_congested(now) {
            let is_retest_due = now.since(self.last_opened) >= RETEST_AFTER;
            usize::from(is_urgent || usable == 0 || is_retest_due)
        } else if is_urgent {
            usize::MAX
        } else if self.fastest_handshake >= Some(DISTANT) {
            usable.max(DISTANT_HANDSHAKES)
        } else {
            usable.max(1)
        }
    }

    pub(super) fn must_give_up(&self, (urgency, _): Waiter, now: Moment) -> bool {
        self.is_congested(now) && matches!(urgency, Urgency::Until(end) if end <= now)
    }

    fn available_to(&self, (urgency, _): Waiter, idle: usize, now: Moment) -> usize {
        let is_one_reserved =
            urgency != Urgency::High && self.is_congested(now) && !self.is_refusing;
        idle.saturating_sub(is_one_reserved.into())
    }

    /// Whether a handshake has ended so late that other connections serve the calls, as after a stall.
    pub(super) fn is_surplus(&self, started: Moment, idle: usize, now: Moment) -> bool {
        let is_served = idle >= self.waiting.len() && idle.saturating_add(self.in_use) > 0;
        is_served && now.since(started) >= STUCK_AFTER && !self.is_congested(now)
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

    pub(super) fn handshake_succeeded(&mut self, started: Moment, now: Moment) {
        let took = now.since(started);
        self.fastest_handshake = Some(self.fastest_handshake.unwrap_or(took).min(took));
        self.was_handshake_slow = self.is_slow(took, HANDSHAKE_MARGIN);
        self.is_refusing = false;
        self.last_reply = now;
    }

    pub(super) fn call_ended(&mut self, started: Moment, has_reply: bool, now: Moment) {
        self.in_use = self.in_use.saturating_sub(1);
        self.was_call_slow = self.is_slow(now.since(started), CALL_MARGIN);
        if has_reply {
            self.last_reply = now;
        }
    }

    fn is_slow(&self, took: Duration, margin: Duration) -> bool {
        let fastest = self.fastest_handshake.unwrap_or_default();
        took > fastest.saturating_mul(2).saturating_add(margin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn at(ms: u64) -> Moment {
        Moment::ORIGIN.plus(MS(1_000 + ms))
    }

    /// Returns the demand after a handshake and a call that took this many milliseconds.
    fn after(handshake: u64, call: u64) -> Demand {
        let mut demand = Demand::default();
        demand.handshake_succeeded(at(0).before(MS(10)), at(0));
        demand.handshake_succeeded(at(0).before(MS(handshake)), at(0));
        demand.call_ended(at(0).before(MS(call)), true, at(0));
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
            assert_eq!(openers(&mut demand, Urgency::Normal, 0, at(0)), expected);
        }
    }

    #[test]
    fn congestion_leaves_one_connection_to_urgent_calls() {
        let mut demand = after(900, 900);
        let normal = demand.enter(Urgency::Until(at(5)));
        assert!(!demand.may_take(normal, 1, at(0)) && demand.may_take(normal, 2, at(0)));
        assert!(demand.may_open(normal, 1, at(0)));
        assert!(!demand.must_give_up(normal, at(0)) && demand.must_give_up(normal, at(5)));

        let urgent = demand.enter(Urgency::High);
        assert!(demand.may_take(urgent, 1, at(0)) && !demand.may_take(normal, 2, at(0)));
    }

    #[test]
    fn congestion_is_retested_with_one_handshake() {
        let mut demand = Demand { in_use: 3, ..after(900, 900) };
        demand.call_ended(at(9_000), true, at(10_000));
        assert_eq!(openers(&mut demand, Urgency::Normal, 0, at(10_000)), 1);
    }

    #[test]
    fn stuck_attempt_is_repeated_once_per_second() {
        for mut demand in [Demand::default(), after(900, 900)] {
            for second in 0..3 {
                assert_eq!(openers(&mut demand, Urgency::Normal, 0, at(1_000 * second)), 1);
            }
        }
    }

    #[test]
    fn silent_server_is_not_congested() {
        let mut demand = after(900, 900);
        demand.call_ended(at(0), false, at(3_000));
        assert!(!demand.is_congested(at(3_000)));
    }

    #[test]
    fn calls_connect_together_to_a_distant_or_refusing_server() {
        let mut distant = Demand::default();
        distant.handshake_succeeded(at(0), at(600));
        assert_eq!(openers(&mut distant, Urgency::Normal, 0, at(600)), DISTANT_HANDSHAKES);

        let mut refusing = Demand { is_refusing: true, ..Demand::default() };
        assert_eq!(openers(&mut refusing, Urgency::Normal, 0, at(0)), 10);
    }
}
