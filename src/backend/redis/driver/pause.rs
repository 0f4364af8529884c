//! Slows down the inspections and the repeated releases of a node that keeps failing.
//!
//! Reconnection has its own backoff, and requests are never paused.

use std::time::Duration;

use tokio::time::Instant;

use crate::runtime::{RandomSource, due_after};

/// The longest pause before jitter. With jitter, a recovery is noticed within 2.5 s.
const MAX_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Pause {
    failing_since: Option<Instant>,
    until: Option<Instant>,
}

impl Pause {
    /// Starts the next pause. A running one is not extended, so that it always ends.
    pub(super) fn failed(&mut self, random: &RandomSource) {
        let now = Instant::now();
        let since = *self.failing_since.get_or_insert(now);
        if since < now && self.until.is_none_or(|until| until <= now) {
            self.until = Some(due_after(length(now.duration_since(since), random.percent())));
        }
    }

    /// Returns the end of the latest pause.
    pub(super) fn until(&self) -> Option<Instant> {
        self.until
    }
}

/// Returns a quarter of the time that the node has been failing, up to [`MAX_PAUSE`], with ±25% of
/// jitter. `randomness` is in `0..=100`.
fn length(failing_for: Duration, randomness: u32) -> Duration {
    let percent = f64::from(randomness).mul_add(0.5, 75.0);
    failing_for.div_f64(4.0).min(MAX_PAUSE).mul_f64(percent / 100.0)
}
