//! Timestamps that are comparable across processes on one machine.

use std::{thread, time::Duration};

use rustix::time::{ClockId, clock_gettime};

/// Returns the time since boot, including suspend. Lock validity uses the same clock.
pub(crate) fn now() -> Duration {
    let read = clock_gettime(ClockId::Boottime);
    Duration::new(read.tv_sec.try_into().unwrap(), read.tv_nsec.try_into().unwrap())
}

pub(crate) fn sleep_until(end: Duration) {
    thread::sleep(end.saturating_sub(now()));
}
