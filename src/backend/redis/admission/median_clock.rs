//! The time that orders waiters: the median of the nodes' clocks.
//!
//! With local clocks, a client whose clock is a second behind would overtake all other waiters.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crate::{
    runtime::{Moment, Mutex},
    types::owner_id::PARTS,
};

const NANOS: u64 = 1_000_000;
/// A client's timestamps keep increasing if the clock steps back by less than this.
const MAX_BACKWARD_STEP: u64 = 10 * PARTS;

#[derive(Debug)]
pub(crate) struct FleetTime {
    /// The latest offset of each node's wall clock from our monotonic clock, in nanoseconds.
    ahead: Mutex<Vec<Option<i64>>>,
    median: AtomicI64,
    /// The last timestamp returned.
    last: AtomicU64,
}

fn nanos(moment: Moment) -> i64 {
    i64::try_from(moment.since(Moment::default()).as_nanos()).unwrap_or(i64::MAX)
}

fn ahead(unix_ms: u64, at: Moment) -> i64 {
    i64::try_from(unix_ms.saturating_mul(NANOS)).unwrap_or(i64::MAX).saturating_sub(nanos(at))
}

impl FleetTime {
    /// Creates a clock that follows the local wall clock until a node has been inspected.
    pub(crate) fn new(nodes: usize, unix_ms: u64, now: Moment) -> Self {
        Self {
            ahead: Mutex::new(vec![None; nodes]),
            median: AtomicI64::new(ahead(unix_ms, now)),
            last: AtomicU64::new(0),
        }
    }

    /// Records the time that a node returned for a request sent at `requested_at`.
    pub(crate) fn note(&self, index: usize, unix_ms: u64, requested_at: Moment) {
        self.note_between(index, unix_ms, requested_at, requested_at);
    }

    /// Records a time that a node read between two moments. The estimate only changes as far as the
    /// reading contradicts it, so a slow reply does not shift it.
    pub(crate) fn note_between(&self, index: usize, unix_ms: u64, sent: Moment, received: Moment) {
        let mut all = self.ahead.lock();
        if let Some(slot) = all.get_mut(index) {
            let estimate = slot.unwrap_or_else(|| self.median.load(Ordering::Relaxed));
            *slot = Some(estimate.max(ahead(unix_ms, received)).min(ahead(unix_ms, sent)));
        }

        let mut known: Vec<i64> = all.iter().flatten().copied().collect();
        known.sort_unstable();
        if let Some(median) = known.get(known.len().saturating_sub(1) / 2) {
            self.median.store(*median, Ordering::Relaxed);
        }
    }

    /// Returns the Unix time in [`PARTS`] of a millisecond. See [`MAX_BACKWARD_STEP`] for monotonicity.
    pub(crate) fn read(&self, now: Moment) -> u64 {
        let nanos = nanos(now).saturating_add(self.median.load(Ordering::Relaxed));
        let parts = u128::try_from(nanos).unwrap_or(0).saturating_mul(PARTS.into());
        let time = u64::try_from(parts.div_euclid(NANOS.into())).unwrap_or(u64::MAX);

        let (Ok(last) | Err(last)) =
            self.last.try_update(Ordering::Relaxed, Ordering::Relaxed, |last| {
                Some(next_timestamp(last, time))
            });
        next_timestamp(last, time)
    }
}

/// Returns the timestamp that follows `last` when the clock reads `time`.
fn next_timestamp(last: u64, time: u64) -> u64 {
    let is_slightly_behind = last >= time && last.saturating_sub(time) < MAX_BACKWARD_STEP;
    if is_slightly_behind { last.saturating_add(1) } else { time }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::default().plus(Duration::from_millis(ms))
    }

    #[test]
    fn time_is_the_median_of_node_clocks() {
        let time = FleetTime::new(3, 5_000, at(1_000));
        let read = |ms| time.read(at(ms)) / PARTS;
        assert_eq!(read(1_001), 5_001, "local clock before the first inspection");
        time.note(0, 900_000, at(2_000));
        assert_eq!(read(2_000), 900_000);
        time.note(1, 7_000, at(2_000));
        time.note(2, 7_500, at(2_000));
        assert_eq!(read(3_000), 8_500);
        time.note(0, 0, at(2_000));
        assert_eq!(read(3_000), 8_000);
    }

    #[test]
    fn timestamps_strictly_increase() {
        let time = FleetTime::new(1, 5_000, at(0));
        let times: Vec<u64> = [7, 7, 7, 8, 8, 9].map(|ms| time.read(at(ms))).to_vec();
        assert!(times.is_sorted_by(|a, b| a < b), "{times:?}");
    }
}
