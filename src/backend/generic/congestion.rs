//! Lowers the number of concurrent acquisitions while the store's writes are late.
//!
//! Each client's slots are few, but those of many clients together can queue more calls on a store
//! than it serves within their timeout. Renewals would then fail too.
//!
//! | Event | Effect on the limit, at most once per round trip |
//! |---|---|
//! | A late write | It falls to half of the running acquisitions. |
//! | A timeout after a late write | The same. On its own, a timeout may be an outage or a blocked row. |
//! | A timely write | It grows by one, or doubles if the write has met almost no queue. |
//! | 10 s without a late write | It is lifted, because reads alone would never raise it. |
//!
//! The [throttle](crate::backend::throttle) does not suit stores. It would pause the polls of
//! waiters, which share these slots, and a backlog of seconds is normal here.

use std::time::Duration;

use crate::runtime::Moment;

/// A write is late if it takes this much longer than the fastest one. Twice this delay is still
/// within the call timeout of 3 s.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// Twice the load of all clients then causes no late write.
const IDLE_DELAY: Duration = Duration::from_millis(250);
/// A store that stays overloaded causes a late write or a timeout within three call timeouts.
const LIFTED_AFTER: Duration = Duration::from_secs(10);

pub(super) struct Congestion {
    limit: usize,
    /// When the limit is lifted.
    ends: Moment,
    /// Calls that were sent earlier show nothing about the current limit.
    changed: Moment,
    fastest_write: Duration,
}

impl Congestion {
    pub(super) fn new() -> Self {
        Self {
            limit: usize::MAX,
            ends: Moment::ORIGIN,
            changed: Moment::ORIGIN,
            fastest_write: Duration::MAX,
        }
    }

    /// The most acquisitions that may run at once. It is at least one.
    pub(super) fn limit(&self, now: Moment) -> usize {
        if now < self.ends { self.limit } else { usize::MAX }
    }

    /// Records a write that has succeeded while `running` acquisitions had a slot.
    pub(super) fn write_succeeded(&mut self, sent: Moment, now: Moment, running: usize) {
        let latency = now.since(sent);
        self.fastest_write = self.fastest_write.min(latency);
        if sent < self.changed {
            return;
        }

        let delay = latency.saturating_sub(self.fastest_write);
        if delay > MAX_DELAY {
            return self.shrink(running, now);
        }
        let growth = if delay < IDLE_DELAY { self.limit } else { 1 };
        self.limit = self.limit.saturating_add(growth);
        self.changed = now;
    }

    /// Records a call that has timed out while `running` acquisitions had a slot.
    pub(super) fn timed_out(&mut self, sent: Moment, now: Moment, running: usize) {
        if now < self.ends && sent >= self.changed {
            self.shrink(running, now);
        }
    }

    fn shrink(&mut self, running: usize, now: Moment) {
        // One slow call, beside which nothing was running, is no reason to delay the next ones.
        if running <= 1 && now >= self.ends {
            return;
        }
        self.limit = (running.min(self.limit(now)) / 2).max(1);
        self.ends = now.plus(LIFTED_AFTER);
        self.changed = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::ORIGIN.plus(Duration::from_millis(ms))
    }

    /// The fastest write took 100 ms, and a late one has left four slots at 2 s.
    fn congested() -> Congestion {
        let mut congestion = Congestion::new();
        congestion.write_succeeded(at(0), at(100), 1);
        congestion.write_succeeded(at(100), at(2_000), 8);
        assert_eq!(congestion.limit(at(2_000)), 4);
        congestion
    }

    #[test]
    fn limit_changes_once_per_round_trip() {
        let mut congestion = congested();
        congestion.write_succeeded(at(200), at(2_100), 8);
        congestion.timed_out(at(200), at(3_200), 8);
        assert_eq!(congestion.limit(at(3_200)), 4);

        congestion.timed_out(at(2_000), at(5_000), 4);
        assert_eq!(congestion.limit(at(5_000)), 2);
        congestion.write_succeeded(at(5_000), at(5_800), 2);
        assert_eq!(congestion.limit(at(5_800)), 3);
        congestion.write_succeeded(at(5_800), at(5_900), 3);
        assert_eq!(congestion.limit(at(5_900)), 6);
    }

    #[test]
    fn limit_is_lifted_without_writes() {
        assert_eq!(congested().limit(at(12_000)), usize::MAX);
    }

    #[test]
    fn distance_an_outage_and_one_slow_call_set_no_limit() {
        let mut congestion = Congestion::new();
        congestion.write_succeeded(at(0), at(1_500), 8);
        congestion.timed_out(at(1_500), at(4_500), 8);
        congestion.write_succeeded(at(4_500), at(7_400), 1);
        assert_eq!(congestion.limit(at(7_400)), usize::MAX);
    }
}
