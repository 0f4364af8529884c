//! How long a job's completion record is kept.

use std::time::Duration;

use super::{options::OptionsError, resource::check_stem};

/// Servers reject TTLs that overflow their timestamps.
const MAX_RETENTION: Duration = Duration::from_hours(100 * 365 * 24);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Retention {
    /// For this long after the job has finished.
    After(Duration),
    /// For nine tenths of this period, from the start of the job.
    Period(Duration),
    /// Like `Period`, after a failed attempt: for at least a tenth of the period, but never past its end.
    Retry(Duration),
}

impl Retention {
    pub(crate) fn check(self) -> Result<(), OptionsError> {
        let (name, given, least_ms) = match self {
            Self::After(ttl) => ("remember", ttl, 1),
            Self::Period(period) | Self::Retry(period) => ("period", period, 2),
        };
        match self.ttl(Duration::ZERO) {
            Some(_) => Ok(()),
            None if given.is_zero() => Err(OptionsError::Zero { name }),
            None => Err(OptionsError::TooShort { name, least: Duration::from_millis(least_ms) }),
        }
    }

    /// Returns the record's TTL after a job that ran for `elapsed`, or `None` if no record is needed.
    pub(crate) fn ttl(self, elapsed: Duration) -> Option<Duration> {
        let ttl = match self {
            Self::After(ttl) => ttl,
            Self::Period(period) => {
                period.saturating_sub(period.checked_div(10)?).saturating_sub(elapsed)
            }
            Self::Retry(period) => {
                let tenth = period.checked_div(10)?;
                let rest = period.saturating_sub(elapsed);
                // The next timer must not find the record, even with some jitter.
                let margin = period.checked_div(100)?;
                rest.saturating_sub(tenth).max(tenth).min(rest.saturating_sub(margin))
            }
        };
        (ttl >= Duration::from_millis(1)).then_some(ttl.min(MAX_RETENTION))
    }
}

/// Separates a scheduled job's name from the time of an occurrence.
const OCCURRENCE: &str = "@occurrence:";

/// Returns the completion key of one occurrence of a scheduled job.
pub(crate) fn occurrence_key(job: &str, unix_ms: u64) -> String {
    format!("{job}{OCCURRENCE}{unix_ms}")
}

/// Validates the name of a scheduled job, which must leave room for the time of any occurrence.
pub(crate) fn check_job_name(job: &str) -> Result<(), OptionsError> {
    check_stem(job, occurrence_key("", u64::MAX).len())
}

/// Returns the name of the lock that guards a completion key.
pub(crate) fn lock_of(key: &str) -> &str {
    match key.rsplit_once(OCCURRENCE) {
        Some((job, time)) if time.parse::<u64>().is_ok() => job,
        _ => key,
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Retention::{After, Period},
        *,
    };

    #[test]
    fn retry_is_kept_for_a_tenth_but_never_past_the_period() {
        let ttl = |elapsed: u64| {
            Retention::Retry(Duration::from_secs(100)).ttl(Duration::from_secs(elapsed))
        };
        let seconds: [Option<u64>; 4] =
            [12, 85, 96, 100].map(|elapsed| Some(ttl(elapsed)?.as_secs()));
        assert_eq!(seconds, [Some(78), Some(10), Some(3), None]);
    }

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
