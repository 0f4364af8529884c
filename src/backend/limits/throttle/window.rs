//! Decides how much work a client may have in flight, like TCP's congestion window.
//!
//! | Event | Effect |
//! |---|---|
//! | A prompt reply | The window grows if it is in use. On idle nodes, it doubles with each round trip. |
//! | A late reply | The window shrinks by up to half, once per round trip. |
//! | An outage, or 5 s without use | The window returns to its initial size. |
//!
//! Hundreds of clients can overload a node with one request each. A window that is smaller than one
//! attempt therefore adds a pause after each reply.

use std::time::Duration;

use tokio::time::Instant;

use super::{REMEMBER_FOR, path::Sample};

/// The weight of an attempt on a short name, whose request has about 128 bytes.
const ATTEMPT: u32 = 4;
const BYTES_PER_WEIGHT: usize = 32;
/// The latency of a loaded node. A window of 1/n attempts uses one in n such rounds.
const ROUND: Duration = Duration::from_millis(80);
/// A waiter that polls every 2 s can then still refresh its queue entry, which lasts for 5 s.
const MAX_PAUSE: Duration = Duration::from_millis(2_500);
/// Gives the longest pause.
const MIN_PER_ROUND: f64 = 0.125;
/// A queue drains within its delay, and within twice that although other clients still send.
const PAUSE_PER_LATENCY: f64 = 2.0;
/// A longer pause needs a lasting overload, because it delays the recovery from a brief disturbance.
const PAUSE_PER_OVERLOAD: f64 = 0.25;
/// A reply below this load has met almost no queue, and shortens the pause in proportion.
const IDLE_LOAD: f64 = 0.25;
/// The bounds of the initial window: 4 attempts, as in TCP, and 256, which is about 32 KiB.
const MIN_INITIAL: f64 = 16.0;
const MAX_INITIAL: f64 = 1024.0;
/// Growing from the smallest initial window takes six round trips, which is only negligible on a
/// local network. The initial window therefore grows between these round trips.
const LOCAL: Duration = Duration::from_millis(5);
const DISTANT: Duration = Duration::from_millis(55);
/// The least growth of a window below one attempt. It lets the smallest windows catch up.
const MIN_GROWTH: f64 = MIN_PER_ROUND / 4.0;
/// The bounds of the factor by which a late reply shrinks the window.
const HARSHEST: f64 = 0.5;
const MILDEST: f64 = 0.8;
/// With pauses, replies are rare. Two of them must be enough to reach the smallest window.
const HARSHEST_WITH_PAUSES: f64 = 0.125;

/// What some requests take from the window, and from its ceiling.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    weight: u32,
    share_of_ceiling: usize,
}

impl Cost {
    /// An attempt names three keys. It counts twice towards the ceiling, which leaves half of that
    /// to the attempts that never queue.
    pub(crate) fn attempt(key: &str) -> Self {
        let weight = weight_of(key.len().saturating_mul(3)).max(ATTEMPT);
        Self { weight, share_of_ceiling: 2 }
    }

    /// A read of keys that have this many bytes together.
    pub(crate) fn read(bytes: usize) -> Self {
        Self { weight: weight_of(bytes).max(1), share_of_ceiling: 1 }
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            weight: self.weight.saturating_add(other.weight),
            share_of_ceiling: self.share_of_ceiling.saturating_add(other.share_of_ceiling),
        }
    }

    pub(super) fn minus(self, other: Self) -> Self {
        Self {
            weight: self.weight.saturating_sub(other.weight),
            share_of_ceiling: self.share_of_ceiling.saturating_sub(other.share_of_ceiling),
        }
    }
}

/// Grows slowly at first, because a round trip of a few milliseconds can also be a slow server's work.
fn initial_window(least: f64, round_trip: Duration) -> f64 {
    let distance = round_trip.saturating_sub(LOCAL).div_duration_f64(DISTANT.saturating_sub(LOCAL));
    (least + distance * distance * MAX_INITIAL).min(MAX_INITIAL)
}

fn weight_of(bytes: usize) -> u32 {
    u32::try_from(bytes / BYTES_PER_WEIGHT).unwrap_or(u32::MAX)
}

#[derive(Debug)]
pub(super) struct Window {
    /// The weight that may start in each round trip. Below that of one attempt, some rounds are idle.
    per_round: f64,
    initial: f64,
    min_initial: f64,
    ceiling: usize,
    in_flight: Cost,
    /// When more than half of the window was last in use.
    used_at: Instant,
    /// `None` if no reply has been late since the window was last unused.
    shrunk_at: Option<Instant>,
    /// Since when the window has been smaller than one attempt.
    pausing_since: Option<Instant>,
    paused_until: Instant,
}

impl Window {
    pub(super) fn new(initial_attempts: usize, ceiling: usize, now: Instant) -> Self {
        let weight = u32::try_from(initial_attempts).unwrap_or(u32::MAX).saturating_mul(ATTEMPT);
        let min_initial = f64::from(weight).clamp(MIN_INITIAL, MAX_INITIAL);
        Self {
            per_round: min_initial,
            initial: min_initial,
            min_initial,
            ceiling,
            in_flight: Cost::default(),
            used_at: now,
            shrunk_at: None,
            pausing_since: None,
            paused_until: now,
        }
    }

    /// Whether `cost` fits beside the requests in flight and those that are `about_to_start`.
    pub(super) fn has_room(&self, cost: Cost, about_to_start: Cost, now: Instant) -> bool {
        let taken = self.in_flight.plus(about_to_start);
        let needed = taken.plus(cost);
        let fits =
            f64::from(needed.weight) <= self.per_round && needed.share_of_ceiling <= self.ceiling;
        now >= self.paused_until && (fits || taken == Cost::default())
    }

    pub(super) fn start(&mut self, cost: Cost, now: Instant) {
        // An old window is no evidence of today's capacity, or of today's load.
        if now.duration_since(self.used_at) >= REMEMBER_FOR {
            self.per_round = self.initial;
            self.shrunk_at = None;
            self.used_at = now;
        }

        self.in_flight = self.in_flight.plus(cost);
        if f64::from(self.in_flight.weight) > self.per_round / 2.0 {
            self.used_at = now;
        }
    }

    /// Ends a request that has started at `sent`. It has no sample if no node has replied or was late.
    ///
    /// `jitter` returns a factor around 1 for the pause, which keeps clients from sending in step.
    pub(super) fn finish(
        &mut self,
        cost: Cost,
        sent: Instant,
        sample: Option<Sample>,
        now: Instant,
        jitter: impl FnOnce() -> f64,
    ) {
        debug_assert_eq!(self.in_flight.minus(cost).plus(cost), self.in_flight, "never started");

        if let Some(sample) = sample {
            self.initial = initial_window(self.min_initial, sample.round_trip);
            if sample.has_moved {
                self.per_round = self.per_round.max(ATTEMPT.into());
            } else if sample.is_late() {
                self.shrink(sample.load, sent, now);
            } else {
                self.grow(sample.load, cost, sent);
            }

            self.pause(sample.load, sent, now, jitter);
        }
        self.in_flight = self.in_flight.minus(cost);
        debug_assert!(self.per_round >= MIN_PER_ROUND, "the window never closes");
    }

    /// Pauses if the window is smaller than one attempt.
    fn pause(&mut self, load: f64, sent: Instant, now: Instant, jitter: impl FnOnce() -> f64) {
        let idle_rounds = f64::from(ATTEMPT) / self.per_round - 1.0;
        if idle_rounds <= 0.0 {
            self.pausing_since = None;
            return;
        }

        let overload = now.duration_since(*self.pausing_since.get_or_insert(now));
        let to_drain = now.duration_since(sent).mul_f64(PAUSE_PER_LATENCY);
        let justified = to_drain.max(overload.mul_f64(PAUSE_PER_OVERLOAD));
        let pause = ROUND.mul_f64(idle_rounds).min(justified);
        let pause = pause.mul_f64((load / IDLE_LOAD).min(1.0) * jitter()).min(MAX_PAUSE);
        self.paused_until = now.checked_add(pause).unwrap_or(now);
    }

    fn shrink(&mut self, load: f64, sent: Instant, now: Instant) {
        // The requests that were already in flight show nothing about the smaller window.
        if self.shrunk_at.is_some_and(|shrunk_at| sent < shrunk_at) {
            return;
        }
        self.shrunk_at = Some(now);

        // The load of many clients falls late, because each takes a round trip to notice it. Dividing
        // twice also drains the queue that builds up meanwhile.
        let factor = load.powi(-2).min(MILDEST);
        let one = f64::from(ATTEMPT);
        self.per_round = if self.per_round > one {
            // One delay never causes a pause.
            let used = self.per_round.min(self.in_flight.weight.into());
            (used * factor.max(HARSHEST)).max(one)
        } else {
            (self.per_round * factor.max(HARSHEST_WITH_PAUSES)).max(MIN_PER_ROUND)
        };
    }

    fn grow(&mut self, load: f64, cost: Cost, sent: Instant) {
        if self.shrunk_at.is_none() {
            self.per_round = self.per_round.max(self.initial);
        }
        let is_in_use = self.used_at >= sent;
        if is_in_use || self.per_round < self.initial {
            let confirmed = self.per_round.min(cost.weight.into());
            self.per_round += confirmed * (1.0 - load) + MIN_GROWTH;
        }
    }

    /// When a reply was last late, if that was recently.
    pub(super) fn congested_at(&self, now: Instant) -> Option<Instant> {
        self.shrunk_at.filter(|at| now.duration_since(*at) < REMEMBER_FOR)
    }

    /// Keeps the callers that have waited for an outage to end from starting together.
    pub(super) fn restart(&mut self) {
        self.per_round = self.per_round.min(self.initial);
    }

    /// The number of attempts that the window's requests in flight amount to, rounded up.
    pub(super) fn attempts_in_flight(&self) -> usize {
        self.in_flight.share_of_ceiling.div_ceil(2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_of_a_slow_server_does_not_enlarge_the_initial_window() {
        let initial = |round_trip_ms| {
            initial_window(MIN_INITIAL, Duration::from_millis(round_trip_ms)) / f64::from(ATTEMPT)
        };
        assert!(initial(7) < 5.0);
        assert!(initial(55) > 255.0);
    }
}
