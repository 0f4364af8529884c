//! An upper bound on the time that a store on this machine can have measured.

use std::time::{Duration, Instant, SystemTime};

/// Measures time by tokio's clock, and adds any forward step of the wall clock.
///
/// Most stores date their entries by the wall clock. If time synchronization steps it forward, a
/// correct store measures more than tokio does.
///
/// The readings of `wall` enclose those of `monotonic`, so a delay between them never hides a step.
pub(super) struct Stopwatch {
    wall: SystemTime,
    tokio: tokio::time::Instant,
    /// Unlike tokio's clock, this one cannot be paused, so only a step sets it apart from `wall`.
    monotonic: Instant,
}

impl Stopwatch {
    pub(super) fn start() -> Self {
        Self {
            wall: SystemTime::now(),
            tokio: tokio::time::Instant::now(),
            monotonic: Instant::now(),
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        let monotonic = self.monotonic.elapsed();
        let step = self.wall.elapsed().unwrap_or_default().saturating_sub(monotonic);
        self.tokio.elapsed() + step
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

    #[tokio::test(start_paused = true)]
    async fn real_time_does_not_count_while_tokio_is_paused() {
        let mut stopwatch = Stopwatch::start();
        stopwatch.wall -= HOUR;
        stopwatch.monotonic -= HOUR;

        assert!(stopwatch.elapsed() < HOUR / 2);
    }
}
