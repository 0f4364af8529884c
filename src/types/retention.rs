//! How long a job's completion record is kept.

use std::time::Duration;

use super::options::OptionsError;

/// Servers reject TTLs that overflow their timestamps.
const MAX_RETENTION: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Retention {
    /// For this long after the job has finished.
    After(Duration),
    /// For nine tenths of this period, from the start of the job.
    Period(Duration),
}

impl Retention {
    pub(crate) fn check(self) -> Result<(), OptionsError> {
        let name: &str = if matches!(self, Self::After(_)) { "remember" } else { "period" };
        self.ttl(Duration::ZERO).map(drop).ok_or(OptionsError::Zero { name })
    }

    /// Returns the record's TTL after a job that ran for `elapsed`, or `None` if no record is needed.
    pub(crate) fn ttl(self, elapsed: Duration) -> Option<Duration> {
        let ttl: Duration = match self {
            Self::After(ttl) => ttl,
            Self::Period(period) => {
                period.saturating_sub(period.checked_div(10)?).saturating_sub(elapsed)
            }
        };
        (ttl >= Duration::from_millis(1)).then_some(ttl.min(MAX_RETENTION))
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Retention::{After, Period},
        *,
    };

    #[test]
    fn only_a_period_counts_from_the_start_of_the_job() {
        let [one, ten] = [1, 10].map(Duration::from_secs);
        assert_eq!([After(ten).ttl(one), Period(ten).ttl(one)], [Some(ten), Some(8 * one)]);
        assert_eq!([After(ten).ttl(ten), Period(ten).ttl(ten)], [Some(ten), None]);
        assert!(After(ten).check().is_ok());
        assert!(After(Duration::from_micros(999)).check().is_err());
        assert_eq!(After(Duration::MAX).ttl(ten), Some(MAX_RETENTION));
    }
}
