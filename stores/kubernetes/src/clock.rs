//! The source of `renewTime`.

use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;

/// A wall clock that ignores backward steps.
///
/// client-go only notices a renewal if the second of `renewTime` differs. Two writes that are a
/// second apart must therefore never have the same second.
#[derive(Debug, Default)]
pub(crate) struct RenewClock(Option<(Timestamp, Instant)>);

impl RenewClock {
    /// Returns a time that is at least a microsecond, the API's resolution, after the previous one.
    pub(crate) fn next(&mut self, wall: Timestamp, now: Instant) -> Timestamp {
        let earliest = self.0.and_then(|(previous, at)| {
            previous.checked_add(now.duration_since(at).max(Duration::from_micros(1))).ok()
        });
        self.0.insert((earliest.map_or(wall, |earliest| earliest.max(wall)), now)).0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_advances_when_the_wall_clock_stops_or_steps_back() {
        let (mut clock, start) = (RenewClock::default(), Instant::now());
        let mut next = |wall, elapsed| {
            let now = start + Duration::from_secs(elapsed);
            clock.next(Timestamp::from_second(wall).unwrap(), now).as_microsecond()
        };
        assert_eq!(next(100, 0), 100_000_000);
        assert_eq!(next(100, 0), 100_000_001);
        assert_eq!(next(100, 3), 103_000_001);
        assert_eq!(next(200, 4), 200_000_000);
    }
}
