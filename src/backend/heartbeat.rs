//! Detects periods in which a client's renewal scheduler did not run.
//!
//! While locks are held, the scheduler runs at least every 100 ms. A longer gap means that its
//! thread was blocked, or that the process was paused. On `memory://`, the scheduler rests until a
//! renewal is due, and a gap includes that rest.

use std::time::Duration;

use crate::runtime::{Clock, Moment, Mutex};

const MIN_STALL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct Heartbeat {
    clock: Clock,
    beats: Mutex<Beats>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Beats {
    latest: Moment,
    /// The latest gap between two beats. The scheduler may have been idle in that time.
    gap: Gap,
}

#[derive(Clone, Copy, Debug, Default)]
struct Gap {
    start: Moment,
    end: Moment,
}

impl Heartbeat {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { clock, beats: Mutex::default() }
    }

    pub(crate) fn beat(&self) {
        self.beats.lock().record(self.clock.now());
    }

    /// The length of a stall within the last `ttl`, as far as it affected a lock that was `granted` then.
    pub(crate) fn stall(&self, granted: Moment, ttl: Duration) -> Option<Duration> {
        self.beats.lock().stall(granted, ttl, self.clock.now())
    }
}

impl Beats {
    fn record(&mut self, now: Moment) {
        if now.since(self.latest) > MIN_STALL {
            self.gap = Gap { start: self.latest, end: now };
        }
        self.latest = now;
    }

    fn stall(self, granted: Moment, ttl: Duration, now: Moment) -> Option<Duration> {
        let ongoing = Gap { start: self.latest, end: now };
        let recent = [self.gap, ongoing].into_iter().filter(|gap| now.since(gap.end) < ttl);
        let longest = recent.map(|gap| gap.end.since(gap.start.max(granted))).max()?;
        (longest > MIN_STALL).then_some(longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_gaps_after_the_grant_are_stalls() {
        let ttl = Duration::from_secs(10);
        let at = |seconds| Moment::default().plus(Duration::from_secs(seconds));
        let mut beats = Beats::default();
        beats.record(at(100));
        assert_eq!(beats.stall(at(100), ttl, at(100)), None);
        assert_eq!(beats.stall(at(102), ttl, at(114)), Some(Duration::from_secs(12)));

        beats.record(at(114));
        assert_eq!(beats.stall(at(102), ttl, at(114)), Some(Duration::from_secs(12)));
        beats.latest = at(130);
        assert_eq!(beats.stall(at(102), ttl, at(130)), None);
    }
}
