//! Decides from a client's recent renewals whether they leave room for another lock.
//!
//! With `window` renewals in flight, one pass over `n` leases takes `n * latency / window`. Leases
//! expire when a pass takes about a whole TTL.

use std::{collections::VecDeque, time::Duration};

use crate::{runtime::Moment, types::LockParams};

/// The share of the TTL that one pass may take. Twice this still leaves a margin for the
/// acquisitions that were in flight when the limit was reached.
const MAX_PASS: f64 = 0.27;

/// The bounds of the number of locks by which elections and jobs can exceed the limit.
const MIN_RESERVE: usize = 4;
const MAX_RESERVE: usize = 16;

/// Older renewals no longer describe the server.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(5);
/// Several windows on every backend.
const MAX_SAMPLES: usize = 4_096;

/// The leases that a client renews.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Demand {
    pub(super) leases: usize,
    /// How many of them would expire per second without renewal.
    expiry_rate: f64,
}

impl Demand {
    pub(crate) fn add(&mut self, params: &LockParams) {
        if params.renew_every.is_some() {
            self.leases = self.leases.saturating_add(1);
            self.expiry_rate += params.ttl.as_secs_f64().recip();
        }
    }

    pub(crate) fn remove(&mut self, params: &LockParams) {
        if params.renew_every.is_some() {
            self.leases = self.leases.saturating_sub(1);
            self.expiry_rate -= params.ttl.as_secs_f64().recip();
        }
    }

    /// The size of the reserve if these leases are the limit. A low limit has less margin.
    pub(super) fn reserve(self) -> usize {
        self.leases.div_ceil(16).clamp(MIN_RESERVE, MAX_RESERVE)
    }

    /// Whether one pass over these leases takes too much of their TTL, if each adds `cost` to it.
    pub(super) fn exceeds(self, window: usize, cost: Duration) -> bool {
        // Fewer leases never wait for each other, however slow the server is.
        if self.leases <= window {
            return false;
        }
        self.expiry_rate * cost.as_secs_f64() > MAX_PASS
    }
}

/// A confirmed renewal.
#[derive(Clone, Copy, Debug)]
struct Sample {
    sent: Moment,
    confirmed: Moment,
    /// How many renewals could be in flight.
    window: usize,
}

impl Sample {
    fn latency(self) -> Duration {
        self.confirmed.since(self.sent)
    }

    /// The time that the renewal adds to a pass.
    fn cost(self) -> Duration {
        let window = u32::try_from(self.window).unwrap_or(u32::MAX);
        self.latency().checked_div(window).unwrap_or_default()
    }

    fn overlaps(self, other: Self) -> bool {
        self.sent < other.confirmed && other.sent < self.confirmed
    }
}

/// The recent renewals, oldest first.
#[derive(Debug, Default)]
pub(super) struct Samples(VecDeque<Sample>);

impl Samples {
    pub(super) fn record(&mut self, sent: Moment, confirmed: Moment, window: usize) {
        self.expire(confirmed);
        if self.0.len() == MAX_SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back(Sample { sent, confirmed, window });
    }

    pub(super) fn expire(&mut self, now: Moment) {
        while self.0.front().is_some_and(|oldest| now.since(oldest.confirmed) > MAX_SAMPLE_AGE) {
            self.0.pop_front();
        }
    }

    /// The mean time that a renewal adds to a pass, or `None` without evidence.
    ///
    /// A stall delays all the renewals in flight. The slowest renewal, and those that were in flight
    /// with it, therefore do not count.
    pub(super) fn cost(&self) -> Option<Duration> {
        let slowest = *self.0.iter().max_by_key(|sample| sample.latency())?;

        let mut total = Duration::ZERO;
        let mut count = 0_u32;
        for sample in self.0.iter().filter(|sample| !sample.overlaps(slowest)) {
            total = total.saturating_add(sample.cost());
            count = count.saturating_add(1);
        }
        total.checked_div(count)
    }
}
