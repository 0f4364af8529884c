//! A monotonic clock that is shared by all processes and includes time spent in system suspend.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

#[cfg(target_os = "linux")]
const COUNTS_SUSPEND: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const COUNTS_SUSPEND: ClockId = ClockId::Monotonic;

/// How often the clock is polled, because timers do not advance during suspend.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn now() -> Duration {
    let now = clock_gettime(COUNTS_SUSPEND);
    // Neither field is ever negative for these clocks.
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
}
