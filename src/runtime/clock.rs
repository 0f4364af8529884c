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
//!
//! A thread can be preempted between any two readings, so no result adds or subtracts readings of
//! different clocks. Virtual time is converted through one fixed [`Anchor`] instead.

use std::{
    sync::OnceLock,
    time::{Duration, Instant, SystemTime},
};

/// How often a clock that counts suspend is polled, because timers do not advance during it.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    /// The clock of this machine, or tokio's clock once a test has advanced it further.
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
            Self::Latest => {
                let advanced = virtual_time().map(|time| Anchor::get().since_origin_at(time));
                Moment::after_origin(since_origin().max(advanced.unwrap_or_default()))
            }
            Self::Tokio => Moment::after_origin(tokio_since_origin()),
            #[cfg(feature = "sim")]
            Self::Simulated(clock) => Moment::after_origin(clock.since_origin()),
        }
    }

    /// Returns how long a task may sleep that waits for this clock to reach a deadline.
    pub(crate) fn poll_interval(self) -> Duration {
        if matches!(self, Self::Tokio) { Duration::MAX } else { POLL_INTERVAL }
    }

    /// Returns how long a task may sleep that rereads the wall clock every `interval`, in case it
    /// jumps. In paused time, the pauses double instead, so that a simulated week takes few of them.
    pub(crate) fn max_sleep(self, interval: Duration) -> Duration {
        if matches!(self, Self::Tokio) { interval.max(tokio_lead()) } else { interval }
    }

    /// Returns the Unix time in milliseconds. Wall clocks can jump, so never use it for validity.
    pub(crate) fn unix_ms(self) -> u64 {
        let virtual_unix = || virtual_time().map(|time| Anchor::get().since_epoch_at(time));
        let since = match self {
            Self::System => since_epoch(),
            Self::Latest => since_epoch().max(virtual_unix().unwrap_or_default()),
            Self::Tokio => virtual_unix().unwrap_or_else(since_epoch),
            #[cfg(feature = "sim")]
            Self::Simulated(clock) => clock.start.saturating_add(clock.since_origin()),
        };
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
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
    const FAR: Duration = Duration::from_hours(30 * 365 * 24);
    let now = tokio::time::Instant::now();
    now.checked_add(duration.min(FAR)).unwrap_or(now)
}

/// One reading of each of the machine's clocks, which converts tokio's time to theirs.
struct Anchor {
    since_origin: Duration,
    since_epoch: Duration,
    instant: Instant,
}

impl Anchor {
    #[expect(clippy::disallowed_methods, reason = "this module wraps the system clock")]
    fn get() -> &'static Self {
        static ANCHOR: OnceLock<Anchor> = OnceLock::new();
        // `instant` is read last, so that a converted time is never ahead of the real one.
        ANCHOR.get_or_init(|| Self {
            since_origin: since_origin(),
            since_epoch: since_epoch(),
            instant: Instant::now(),
        })
    }

    fn since_origin_at(&self, time: Instant) -> Duration {
        self.shift(self.since_origin, time)
    }

    fn since_epoch_at(&self, time: Instant) -> Duration {
        self.shift(self.since_epoch, time)
    }

    /// Converts a clock's `reading` at the anchor to its reading at `time`, which may be earlier.
    fn shift(&self, reading: Duration, time: Instant) -> Duration {
        let ahead = reading.saturating_add(time.saturating_duration_since(self.instant));
        ahead.saturating_sub(self.instant.saturating_duration_since(time))
    }
}

fn tokio_since_origin() -> Duration {
    /// A paused clock can be behind the anchor.
    const LEAD: Duration = Duration::from_hours(365 * 24);
    Anchor::get().shift(LEAD, tokio::time::Instant::now().into_std())
}

/// Returns tokio's time if it differs from real time, which only happens in a test that has paused it.
#[expect(clippy::disallowed_methods, reason = "this module wraps the system clock")]
fn virtual_time() -> Option<Instant> {
    let before = Instant::now();
    let time = tokio::time::Instant::now().into_std();
    let is_real = (before..=Instant::now()).contains(&time);
    if is_real { None } else { Some(time) }
}

/// Zero unless tokio's clock is paused.
#[expect(clippy::disallowed_methods, reason = "this module wraps the system clock")]
fn tokio_lead() -> Duration {
    tokio::time::Instant::now().into_std().saturating_duration_since(Instant::now())
}

#[expect(clippy::disallowed_methods, reason = "not used to measure validity")]
fn since_epoch() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Reads the clock of this machine. On Unix, all processes share its origin.
#[must_use]
#[cfg_attr(
    not(unix),
    expect(clippy::disallowed_methods, reason = "this module wraps the system clock")
)]
pub fn since_origin() -> Duration {
    cfg_select! {
        unix => {
            use rustix::time::{ClockId, clock_gettime};

            const COUNTS_SUSPEND: ClockId = cfg_select! {
                target_os = "linux" => ClockId::Boottime,
                _ => ClockId::Monotonic,
            };
            // These clocks are never negative.
            clock_gettime(COUNTS_SUSPEND).try_into().unwrap_or_default()
        }
        _ => {
            static ORIGIN: OnceLock<Instant> = OnceLock::new();
            ORIGIN.get_or_init(Instant::now).elapsed()
        }
    }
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

    #[tokio::test(start_paused = true)]
    async fn virtual_sleep_advances_both_readings_exactly() {
        const STEP: Duration = Duration::from_millis(7);
        tokio::time::sleep(Duration::from_hours(1)).await;

        for clock in [Clock::Latest, Clock::Tokio] {
            let (mut moment, mut unix_ms) = (clock.now(), clock.unix_ms());
            for _ in 0..200 {
                tokio::time::advance(STEP).await;
                moment = moment.plus(STEP);
                unix_ms = unix_ms.saturating_add(7);
                assert_eq!((clock.now(), clock.unix_ms()), (moment, unix_ms), "{clock:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn latest_clock_never_decreases_while_the_lead_changes_hands() {
        let mut previous = Clock::Latest.now();
        for _ in 0..200 {
            // Real time overtakes such a short lead within a few readings.
            tokio::time::advance(tokio_lag().saturating_add(Duration::from_micros(5))).await;
            for _ in 0..10 {
                let now = Clock::Latest.now();
                assert!(now >= previous);
                previous = now;
            }
        }
    }

    fn tokio_lag() -> Duration {
        tokio::time::Instant::now().into_std().elapsed()
    }

    #[tokio::test]
    async fn real_time_is_read_from_the_clocks_of_the_machine() {
        assert_eq!(virtual_time(), None);
        let before = Clock::System.now();
        let latest = Clock::Latest.now();
        assert!((before..=Clock::System.now()).contains(&latest));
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
