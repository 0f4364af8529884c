//! The limit on the skew between wall clocks.

use std::time::Duration;

use super::options::millis;

/// The clock skew that cannot cause a duplicate run.
pub(crate) const MAX_SKEW: Duration = Duration::from_mins(5);

/// Whether a stored time can come from a clock that is at most [`MAX_SKEW`] ahead.
pub(crate) fn is_plausible(stored: u64, now: u64) -> bool {
    stored.saturating_sub(now) <= millis(MAX_SKEW)
}
