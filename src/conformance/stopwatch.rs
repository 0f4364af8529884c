//! An upper bound on the time that a store on this machine can have measured.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// Measures time by tokio's clock and by the wall clock.
///
/// Most stores date their entries by the wall clock. If time synchronization steps it forward, a
/// correct store measures more than tokio does.
pub(super) struct Stopwatch {
    monotonic: Instant,
    wall: SystemTime,
}

impl Stopwatch {
    pub(super) fn start() -> Self {
        Self { monotonic: Instant::now(), wall: SystemTime::now() }
    }

    /// Returns the longer of the two measurements.
    pub(super) fn elapsed(&self) -> Duration {
        self.monotonic.elapsed().max(self.wall.elapsed().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conformance::context::{HOUR, SECOND};

    #[tokio::test(start_paused = true)]
    async fn only_forward_steps_of_the_wall_clock_count() {
        let stepped_forward = Stopwatch { wall: SystemTime::now() - HOUR, ..Stopwatch::start() };
        let stepped_back = Stopwatch { wall: SystemTime::now() + HOUR, ..Stopwatch::start() };
        tokio::time::advance(SECOND).await;

        assert!(stepped_forward.elapsed() > HOUR / 2);
        assert_eq!(stepped_back.elapsed(), SECOND);
    }
}
