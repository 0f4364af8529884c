//! A monotonic clock that includes time spent in system suspend.
//!
//! Keys expire on the servers even while the holder's machine is suspended, so the holder must
//! count that time. `CLOCK_BOOTTIME` on Linux and `CLOCK_MONOTONIC` on macOS include it;
//! `std::time::Instant` does not. Other Unix systems use `CLOCK_MONOTONIC`, and the rest use
//! `Instant`. Only fencing tokens protect against a hypervisor that stops the guest's clocks.
//!
//! Each decision reads the clock once. Timers do not advance during a suspend, so a task that waits
//! for a loss polls the clock every 100 ms. The memory store uses tokio's clock instead, so that it
//! follows paused time.

use std::time::{Duration, SystemTime};

/// Nanoseconds since an arbitrary origin that is fixed for the process. This covers five centuries
/// at half the size of a `Duration`, which matters because each held lock stores several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

impl Moment {
    /// A time that has always passed.
    pub(crate) const ORIGIN: Self = Self(0);
    /// A deadline that is never reached.
    pub(crate) const NEVER: Self = Self(u64::MAX);

    fn after_origin(duration: Duration) -> Self {
        Self(nanos(duration))
    }

    /// Adds `duration`, saturating at [`NEVER`](Self::NEVER).
    pub(crate) fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }

    /// Subtracts `duration`, saturating at the origin.
    pub(crate) fn before(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(duration)))
    }

    /// Rounds down to a multiple of `step`.
    pub(crate) fn rounded_down(self, step: Duration) -> Self {
        let over = self.0.checked_rem(nanos(step)).unwrap_or(0);
        Self(self.0.saturating_sub(over))
    }

    /// Returns the time since `earlier`, saturating at zero.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Converts to nanoseconds, saturating on overflow.
fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// A real or simulated time source.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Clock {
    /// The clock of this machine.
    System,
    /// tokio's clock, which tests can pause. It excludes suspend, so it only suits a store in this process.
    Tokio,
    /// The clock of this machine, plus any time by which a test has advanced tokio's clock.
    Latest,
    /// The clock of a simulated machine.
    #[cfg(feature = "sim")]
    Simulated(SimClock),
}

impl Clock {
    /// Returns the current time. Read it once per decision.
    pub(crate) fn now(self) -> Moment {
        match self {
            Self::System => Moment::after_origin(since_origin()),
            Self::Latest => Moment::after_origin(since_origin().saturating_add(tokio_lead())),
            Self::Tokio => Moment::after_origin(tokio_since_origin()),
            #[cfg(feature = "sim")]
            Self::Simulated(clock) => Moment::after_origin(clock.since_origin()),
        }
    }

    /// Returns how long a task may sleep that rereads the wall clock every `interval`, in case it
    /// jumps. In paused time, the pauses double instead, so that a simulated week takes few of them.
    pub(crate) fn max_sleep(self, interval: Duration) -> Duration {
        if matches!(self, Self::Tokio) { interval.max(tokio_lead()) } else { interval }
    }

    /// Returns the Unix time in milliseconds. Wall clocks can jump, so never use it for validity.
    #[expect(clippy::disallowed_methods, reason = "not used to measure validity")]
    pub(crate) fn unix_ms(self) -> u64 {
        let since = match self {
            Self::System => SystemTime::now().duration_since(SystemTime::UNIX_EPOCH),
            Self::Latest => (SystemTime::now().duration_since(SystemTime::UNIX_EPOCH))
                .map(|wall| wall.saturating_add(tokio_lead())),
            Self::Tokio => (SystemTime::now().duration_since(SystemTime::UNIX_EPOCH))
                .map(|wall| shift_to_tokio(wall, std::time::Instant::now())),
            #[cfg(feature = "sim")]
            Self::Simulated(clock) => Ok(clock.start.saturating_add(clock.since_origin())),
        };
        since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

/// The Unix time at which simulations start. Large enough to stay positive after a backward jump.
#[cfg(feature = "sim")]
pub(crate) const SIM_START: Duration = Duration::from_secs(1_800_000_000);

/// A clock that drifts at a fixed rate from tokio's pausable clock.
#[cfg(feature = "sim")]
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimClock {
    origin: tokio::time::Instant,
    ppm: i32,
    /// The wall-clock time at `origin`.
    start: Duration,
}

#[cfg(feature = "sim")]
impl SimClock {
    /// Creates a clock that starts at `origin` and runs fast by `ppm` parts per million.
    pub(crate) fn new(origin: tokio::time::Instant, ppm: i32) -> Self {
        Self { origin, ppm, start: SIM_START }
    }

    pub(crate) fn with_wall_offset(self, ms: i64) -> Self {
        let offset = Duration::from_millis(ms.unsigned_abs());
        let start = if ms < 0 {
            SIM_START.saturating_sub(offset)
        } else {
            SIM_START.saturating_add(offset)
        };
        Self { start, ..self }
    }

    /// Returns the elapsed time, including drift.
    pub(crate) fn since_origin(self) -> Duration {
        let true_time = tokio::time::Instant::now().saturating_duration_since(self.origin);
        let parts = u128::from(1_000_000_u32.saturating_add_signed(self.ppm));
        let nanos = true_time.as_nanos().saturating_mul(parts).div_ceil(1_000_000);
        u64::try_from(nanos).map_or(Duration::MAX, Duration::from_nanos)
    }
}

/// Returns the timer deadline `duration` from now. Timers exclude suspend, so validity must not
/// depend on them.
pub(crate) fn due_after(duration: Duration) -> tokio::time::Instant {
    const FAR: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
    let now = tokio::time::Instant::now();
    now.checked_add(duration.min(FAR)).unwrap_or(now)
}

#[expect(clippy::disallowed_methods, reason = "this module wraps the system clock")]
fn tokio_since_origin() -> Duration {
    /// A paused clock can be behind the first reading.
    const LEAD: Duration = Duration::from_secs(365 * 24 * 3600);
    static FIRST: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
    shift_to_tokio(LEAD, *FIRST.get_or_init(std::time::Instant::now))
}

/// Zero unless tokio's clock is paused.
#[expect(clippy::disallowed_methods, reason = "this module wraps the system clock")]
fn tokio_lead() -> Duration {
    tokio::time::Instant::now().into_std().saturating_duration_since(std::time::Instant::now())
}

/// Converts the reading of a clock at `instant` to its reading at tokio's current time.
fn shift_to_tokio(reading: Duration, instant: std::time::Instant) -> Duration {
    let now = tokio::time::Instant::now().into_std();
    let ahead = reading.saturating_add(now.saturating_duration_since(instant));
    ahead.saturating_sub(instant.saturating_duration_since(now))
}

#[cfg(unix)]
fn since_origin() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    #[cfg(target_os = "linux")]
    const COUNTS_SUSPEND: ClockId = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    const COUNTS_SUSPEND: ClockId = ClockId::Monotonic;

    let read = clock_gettime(COUNTS_SUSPEND);
    // Neither field is ever negative for these clocks.
    Duration::new(u64::try_from(read.tv_sec).unwrap_or(0), u32::try_from(read.tv_nsec).unwrap_or(0))
}

#[cfg(not(unix))]
#[expect(clippy::disallowed_methods, reason = "this module wraps the system clock")]
fn since_origin() -> Duration {
    use std::{sync::OnceLock, time::Instant};

    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    ORIGIN.get_or_init(Instant::now).elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_is_monotonic() {
        let clock = Clock::System;
        let first = clock.now();
        let second = clock.now();
        assert!(second >= first);
        assert_eq!(first.since(second.plus(Duration::from_secs(1))), Duration::ZERO);
    }

    #[test]
    fn moments_do_not_overflow() {
        let end = Clock::System.now().plus(Duration::MAX).plus(Duration::MAX);
        assert_eq!(end.plus(Duration::from_secs(1)), end);
        assert!(end.before(Duration::from_nanos(1)) < end);
        assert_eq!(end.before(Duration::MAX), Moment::after_origin(Duration::ZERO));
    }

    #[test]
    fn a_moment_is_rounded_down_to_a_multiple() {
        let moment = Moment::after_origin(Duration::from_nanos(29));
        let rounded = |nanos| moment.rounded_down(Duration::from_nanos(nanos));
        assert_eq!(rounded(10), Moment::after_origin(Duration::from_nanos(20)));
        assert_eq!(rounded(0), moment);
        assert_eq!(moment.since(rounded(10)), Duration::from_nanos(9));
    }
}
