//! Computes a lock's validity: how long its holder can rely on it.
//!
//! `validity = ttl - elapsed - drift`, where `elapsed` runs from *before* the first request is sent
//! until *after* the deciding reply is read, and `drift` allows for node clocks that run faster
//! than the client's. See step 3 of the Redlock algorithm and the discussion of asynchrony in
//! [Distributed Locks with Redis][text].
//!
//! [text]: https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/

use std::time::Duration;

use crate::runtime::Moment;

/// The clock drift allowance that is subtracted from a lock's validity.
///
/// The allowance is `ttl × ppm / 1,000,000 + margin`, rounded up. It covers node clocks that run
/// *faster* than the client's by up to that amount. It does not cover clock jumps.
///
/// The default is 10,000 ppm (1%) plus 2 ms, as in the reference implementations of Redlock. The
/// rate is well above the 500 ppm that NTP corrects, and the margin covers the resolution of key
/// expiry in Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClockDrift {
    ppm: u32,
    margin: Duration,
}

impl ClockDrift {
    /// Creates an allowance of `ppm` parts per million of the TTL plus a fixed `margin`.
    #[must_use]
    pub const fn new(ppm: u32, margin: Duration) -> Self {
        Self { ppm, margin }
    }

    /// Returns the allowance for a lock with this `ttl`.
    #[must_use]
    pub fn over(self, ttl: Duration) -> Duration {
        let nanos = ttl.as_nanos().saturating_mul(u128::from(self.ppm)).div_ceil(1_000_000);
        let share = u64::try_from(nanos).map_or(Duration::MAX, Duration::from_nanos);
        share.saturating_add(self.margin)
    }
}

impl Default for ClockDrift {
    fn default() -> Self {
        Self::new(10_000, Duration::from_millis(2))
    }
}

/// Returns `ttl - drift`: how long after its request a grant or renewal can be relied on.
pub(crate) fn valid_for(ttl: Duration, drift: ClockDrift) -> Duration {
    ttl.saturating_sub(drift.over(ttl))
}

/// Returns what is left of [`valid_for`] after `elapsed`, or `None` unless that is positive.
///
/// This only checks options. A guard's validity ends at [`valid_until`], which `LeaseState::next_vote`
/// computes for each vote on Redis, and `LeaseTimer` on the other backends.
pub(crate) fn validity(ttl: Duration, elapsed: Duration, drift: ClockDrift) -> Option<Duration> {
    let left = valid_for(ttl, drift).checked_sub(elapsed)?;
    (!left.is_zero()).then_some(left)
}

/// Returns the end of the validity of a lock requested at `started`. `remaining()` is the time until then.
pub(crate) fn valid_until(started: Moment, ttl: Duration, drift: ClockDrift) -> Moment {
    started.plus(valid_for(ttl, drift))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::runtime::Clock;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[track_caller]
    fn check(ttl_ms: u64, elapsed_ms: u64, expected: Option<Duration>) {
        assert_eq!(validity(MS(ttl_ms), MS(elapsed_ms), ClockDrift::default()), expected);
    }

    #[test]
    fn validity_is_ttl_less_elapsed_less_drift() {
        check(10_000, 0, Some(MS(9_898)));
        check(10_000, 398, Some(MS(9_500)));
        check(10_000, 9_898, None);
        check(10_000, 20_000, None);
        check(0, 0, None);
        check(2, 0, None);
    }

    proptest! {
        #[test]
        fn validity_never_exceeds_ttl_less_drift_and_never_panics(
            ttl in any::<Duration>(),
            elapsed in any::<Duration>(),
            ppm in any::<u32>(),
            margin in any::<Duration>(),
        ) {
            let drift = ClockDrift::new(ppm, margin);
            if let Some(left) = validity(ttl, elapsed, drift) {
                prop_assert!(!left.is_zero());
                prop_assert!(left <= ttl.saturating_sub(drift.over(ttl)).saturating_sub(elapsed));
            }
        }

        #[test]
        fn small_ttls_do_not_underflow(ttl_us in 0_u64..2_000_000, elapsed_us in 0_u64..4_000_000) {
            let (ttl, elapsed) = (Duration::from_micros(ttl_us), Duration::from_micros(elapsed_us));
            let drift = ClockDrift::default();
            let bound = ttl.saturating_sub(drift.over(ttl));
            prop_assert!(validity(ttl, elapsed, drift).unwrap_or_default() <= bound);
        }

        #[test]
        fn valid_until_agrees_with_validity(
            ttl_ms in 0_u64..100_000,
            elapsed_ms in 0_u64..100_000,
        ) {
            let (ttl, elapsed, drift) = (MS(ttl_ms), MS(elapsed_ms), ClockDrift::default());
            let started = Clock::System.now();
            let left = valid_until(started, ttl, drift).since(started.plus(elapsed));
            prop_assert_eq!(validity(ttl, elapsed, drift).unwrap_or_default(), left);
        }

        #[test]
        fn drift_grows_with_the_ttl(a in any::<Duration>(), b in any::<Duration>()) {
            let drift = ClockDrift::default();
            prop_assert!(drift.over(a.min(b)) <= drift.over(a.max(b)));
        }
    }
}
