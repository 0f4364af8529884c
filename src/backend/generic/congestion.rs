//! Lowers the number of concurrent acquisitions while the store's writes are close to their timeout.
//!
//! Each client's slots are few, but those of many clients together can queue more calls on a store
//! than it serves within that timeout. Renewals would then fail too.
//!
//! A client cannot tell such a queue from a stall or a slower disk, where fewer slots only fail
//! calls. The first late write therefore stops the load from growing, and only a later one cuts it.
//!
//! | Event | Effect on the limit |
//! |---|---|
//! | A first late write | It begins at the number of running acquisitions. |
//! | A write that follows it and is even later, a critical write or a timeout | It falls to half of them. |
//! | A round trip without those | It grows by one, or doubles if the write has met almost no queue. |
//! | Two call timeouts without a late write | It is lifted, because reads alone would never raise it. |
//!
//! The [throttle](crate::backend::throttle) does not suit stores. It would pause the polls of
//! waiters, which share these slots, and a backlog of seconds is normal here.

use std::time::Duration;

use crate::runtime::Moment;

// A write's *delay* is its latency beyond that of the fastest one, as a share of the call timeout.

/// A queue that grows at twice the store's capacity reaches the timeout before a later signal arrives.
const LATE: f64 = 1.0 / 3.0;
/// Leaves room for one more slot of each client.
const CRITICAL: f64 = 2.0 / 3.0;
/// Twice the load of all clients then causes no late write.
const IDLE: f64 = LATE / 4.0;
/// The default concurrency. One late write does not take a client below it.
const MIN_FIRST_LIMIT: usize = 8;
/// A store that stays overloaded causes a late write or a timeout within this many call timeouts.
const LIFTED_AFTER: u32 = 2;

pub(super) struct Congestion {
    timeout: Duration,
    limit: usize,
    /// When the limit is lifted.
    ends: Moment,
    /// Calls that were sent earlier show nothing about the current limit.
    changed: Moment,
    fastest_write: Duration,
    /// The write that has set the limit, until that changes again.
    first_late: Option<Write>,
}

#[derive(Clone, Copy)]
struct Write {
    sent: Moment,
    delay: f64,
}

impl Write {
    /// In a stall, later writes wait less. On a slower disk, they take equally long.
    fn met_longer_queue_than(self, earlier: Self) -> bool {
        self.sent > earlier.sent && self.delay > earlier.delay + IDLE
    }
}

impl Congestion {
    /// `timeout` is that of a call.
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            limit: usize::MAX,
            ends: Moment::ORIGIN,
            changed: Moment::ORIGIN,
            fastest_write: Duration::MAX,
            first_late: None,
        }
    }

    /// The most acquisitions that may run at once. It is at least one.
    pub(super) fn limit(&self, now: Moment) -> usize {
        if self.is_limiting(now) { self.limit } else { usize::MAX }
    }

    /// Records a write that has succeeded while `running` acquisitions had a slot.
    pub(super) fn write_succeeded(&mut self, sent: Moment, now: Moment, running: usize) {
        let latency = now.since(sent);
        self.fastest_write = self.fastest_write.min(latency);
        let delay = latency.saturating_sub(self.fastest_write).div_duration_f64(self.timeout);
        let write = Write { sent, delay };

        if !self.is_limiting(now) {
            if delay <= LATE {
                return;
            }
            self.limit = running.max(MIN_FIRST_LIMIT);
            self.first_late = Some(write);
        } else if sent >= self.changed {
            self.limit = adapted(self.limit, delay, running);
            self.first_late = None;
        } else if self.first_late.is_some_and(|first| write.met_longer_queue_than(first)) {
            self.limit = halved(self.limit, running);
            self.first_late = None;
        } else {
            return;
        }

        self.changed = now;
        if delay > LATE {
            self.extend(now);
        }
    }

    /// Records a call that has timed out while `running` acquisitions had a slot. Without a late
    /// write before it, the cause may be an outage or a blocked row.
    pub(super) fn timed_out(&mut self, sent: Moment, now: Moment, running: usize) {
        if self.is_limiting(now) && sent >= self.changed {
            self.limit = halved(self.limit, running);
            self.first_late = None;
            self.changed = now;
            self.extend(now);
        }
    }

    fn is_limiting(&self, now: Moment) -> bool {
        now < self.ends
    }

    fn extend(&mut self, now: Moment) {
        self.ends = now.plus(self.timeout.saturating_mul(LIFTED_AFTER));
    }
}

/// The limit after a write with this `delay`.
fn adapted(limit: usize, delay: f64, running: usize) -> usize {
    if delay > CRITICAL {
        halved(limit, running)
    } else if delay < IDLE {
        limit.saturating_mul(2)
    } else {
        limit.saturating_add(1)
    }
}

fn halved(limit: usize, running: usize) -> usize {
    // One acquisition cannot be reduced, so a lower limit would only delay later calls.
    if running <= 1 {
        return limit;
    }
    (running.min(limit) / 2).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::ORIGIN.plus(Duration::from_millis(ms))
    }

    /// The fastest write took 100 ms, and one that ends at 3 s was almost too late.
    fn after_a_stall(running: usize) -> Congestion {
        let mut congestion = Congestion::new(Duration::from_secs(3));
        congestion.write_succeeded(at(0), at(100), 1);
        congestion.write_succeeded(at(100), at(3_000), running);
        congestion
    }

    #[test]
    fn one_stall_only_keeps_the_load_from_growing() {
        assert_eq!(after_a_stall(20).limit(at(3_000)), 20);
        assert_eq!(after_a_stall(2).limit(at(3_000)), 8);
        assert_eq!(after_a_stall(2).limit(at(9_000)), usize::MAX);
    }

    #[test]
    fn limit_changes_once_per_round_trip() {
        let mut congestion = after_a_stall(8);
        congestion.write_succeeded(at(200), at(3_100), 8);
        congestion.timed_out(at(200), at(3_200), 8);
        assert_eq!(congestion.limit(at(3_200)), 8);

        congestion.timed_out(at(3_000), at(6_000), 8);
        assert_eq!(congestion.limit(at(6_000)), 4);
        for (sent, now, limit) in [(6_000, 8_500, 2), (8_500, 10_000, 3), (10_000, 10_100, 6)] {
            congestion.write_succeeded(at(sent), at(now), 4);
            assert_eq!(congestion.limit(at(now)), limit);
        }
    }

    #[test]
    fn growing_queue_cuts_the_limit_within_a_round_trip() {
        let mut congestion = Congestion::new(Duration::from_secs(3));
        congestion.write_succeeded(at(0), at(100), 1);
        for (sent, now, limit) in
            [(500, 1_700, 8), (600, 1_900, 8), (700, 2_300, 4), (800, 2_900, 4)]
        {
            congestion.write_succeeded(at(sent), at(now), 8);
            assert_eq!(congestion.limit(at(now)), limit);
        }
    }

    #[test]
    fn distance_and_an_outage_set_no_limit() {
        let mut congestion = Congestion::new(Duration::from_secs(3));
        congestion.write_succeeded(at(0), at(2_500), 8);
        congestion.timed_out(at(2_500), at(5_500), 8);
        assert_eq!(congestion.limit(at(5_500)), usize::MAX);
    }
}
