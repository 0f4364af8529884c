//! Exponential backoff with jitter.

use std::time::Duration;

use super::rng::RandomSource;

/// Delays that double from `first` up to `cap`. Jitter of ±50% keeps clients from retrying in
/// lockstep.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub(crate) first: Duration,
    pub(crate) cap: Duration,
}

impl Backoff {
    /// Returns the delay after `failures` consecutive failures, starting at 1. `randomness` is in
    /// `0..=100`.
    pub(crate) fn delay(self, failures: u32, randomness: u32) -> Duration {
        let doublings = failures.saturating_sub(1).min(16);
        let full = self.first.saturating_mul(1 << doublings).min(self.cap);
        let percent = randomness.min(100).saturating_add(50);
        full.saturating_mul(percent).checked_div(100).unwrap_or(full)
    }

    /// Returns the delay with jitter drawn from `random`.
    pub(crate) fn random_delay(self, failures: u32, random: &RandomSource) -> Duration {
        self.delay(failures, random.percent())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BACKOFF: Backoff =
        Backoff { first: Duration::from_millis(20), cap: Duration::from_millis(300) };

    #[test]
    fn delays_double_up_to_the_cap() {
        let delays: Vec<u128> = (0..7).map(|n| BACKOFF.delay(n, 50).as_millis()).collect();
        assert_eq!(delays, [20, 20, 40, 80, 160, 300, 300]);
        assert_eq!(BACKOFF.delay(u32::MAX, 50).as_millis(), 300);
    }

    proptest! {
        #[test]
        fn jitter_is_bounded(failures in any::<u32>(), randomness in 0_u32..=100) {
            let delay = BACKOFF.delay(failures, randomness);
            prop_assert!(delay >= BACKOFF.first / 2);
            prop_assert!(delay <= BACKOFF.cap * 3 / 2);
            prop_assert!(BACKOFF.delay(failures, 0) * 3 == BACKOFF.delay(failures, 100));
        }
    }
}
