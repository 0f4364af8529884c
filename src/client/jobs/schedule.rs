//! When a scheduled job runs. Times are milliseconds since the Unix epoch.

use std::{
    fmt, iter,
    time::{Duration, SystemTime},
};

#[cfg(feature = "cron")]
use super::cron::{Expression, ScheduleError, ZonedCron};
use crate::types::{
    options::{OptionsError, millis},
    ticket::fingerprint,
};

const EVERY: &str = "@every ";
const UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
const MIN_PERIOD: Duration = Duration::from_millis(100);
/// Even a punctual run needs some time to acquire its lock.
const MIN_CATCH_UP: Duration = Duration::from_secs(5);
const FIRST_BACKOFF: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_mins(5);
const MAX_LAST_PAUSE: Duration = Duration::from_mins(20);
/// Limits the total attempts, because a replica that crashes restarts its own count.
const MAX_REPLICAS: u32 = 16;
/// Bounds the work of counting skipped occurrences after a long downtime.
const MAX_COUNTED: usize = 10_000;
/// Bounds the search for a common time of two schedules.
const MAX_COMPARED: usize = 1_000;

/// The times at which [`Locker::schedule`](crate::Locker::schedule) runs a job, and its retry policy.
///
/// # Examples
///
/// ```
/// use quorumlock::Schedule;
/// use std::time::Duration;
///
/// // On the hour, unless that is more than ten minutes ago.
/// let hourly = Schedule::every(Duration::from_secs(3600)).catch_up(Duration::from_secs(600));
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Schedule {
    times: Times,
    catch_up: Duration,
    jitter: Duration,
    /// The job's name, once it is scheduled. It determines the jitter.
    pub(super) job: String,
    pub(crate) attempts: u32,
    pub(crate) total_attempts: Option<u32>,
    pub(crate) drain_timeout: Duration,
}

#[derive(Clone, Debug)]
enum Times {
    Every(Duration),
    #[cfg(feature = "cron")]
    Cron(Box<ZonedCron>),
}

/// One scheduled time, and the one that supersedes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Occurrence {
    pub(crate) at: u64,
    pub(crate) next: u64,
}

impl Schedule {
    /// Runs at every multiple of `period` since the Unix epoch, so a period of one day means midnight UTC.
    ///
    /// The period is rounded down to whole milliseconds, and must be at least 100 ms.
    pub fn every(period: Duration) -> Self {
        Self::new(Times::Every(period))
    }

    /// Runs whenever a cron expression matches in an IANA time zone, such as `Europe/Berlin` or `UTC`.
    ///
    /// `docs/jobs.md` describes the full syntax, and the effects of daylight saving time and clock skew.
    ///
    /// # Errors
    ///
    /// Returns an error that names the invalid field, period or time zone.
    #[cfg(feature = "cron")]
    #[cfg_attr(docsrs, doc(cfg(feature = "cron")))]
    pub fn cron(expression: &str, time_zone: &str) -> Result<Self, ScheduleError> {
        Ok(match Expression::parse(expression, time_zone, MIN_PERIOD)? {
            Expression::Every(period) => Self::every(period),
            Expression::Cron(cron) => Self::new(Times::Cron(cron)),
        })
    }

    /// Returns a warning if cron implementations disagree on the days that the expression matches.
    ///
    /// For example, `0 9 */2 * MON` runs on odd days and on Mondays, but cronie requires both.
    #[cfg(feature = "cron")]
    #[cfg_attr(docsrs, doc(cfg(feature = "cron")))]
    #[must_use]
    pub fn warning(&self) -> Option<&str> {
        match &self.times {
            Times::Every(_) => None,
            Times::Cron(cron) => cron.warning(),
        }
    }

    fn new(times: Times) -> Self {
        Self {
            times,
            catch_up: Duration::from_hours(1),
            jitter: Duration::ZERO,
            job: String::new(),
            attempts: 3,
            total_attempts: None,
            drain_timeout: Duration::from_secs(25),
        }
    }

    /// Sets how late an occurrence's first attempt may start. Defaults to one hour.
    ///
    /// The window is at least 5 s, and always ends when the next occurrence is due.
    pub fn catch_up(mut self, window: Duration) -> Self {
        self.catch_up = window.max(MIN_CATCH_UP);
        self
    }

    /// Delays the start of each occurrence by up to `max`, to spread jobs that share a schedule.
    /// Defaults to zero.
    ///
    /// The delay is a hash of the job's name and the scheduled time, so all replicas agree on it. It
    /// is at most half the time to the next occurrence, and [`catch_up`](Self::catch_up) counts from
    /// its end. The job still receives the scheduled time, and its status shows that time. Retries
    /// and requested runs are not delayed, and neither is a replica without this setting.
    pub fn jitter(mut self, max: Duration) -> Self {
        self.jitter = max;
        self
    }

    /// Sets how often each replica attempts one occurrence. Defaults to 3, and must not be zero.
    ///
    /// The backoff after a failure starts at 5 s or a twentieth of the period, whichever is
    /// shorter. It doubles after each failure on that replica, up to 5 minutes. A restarted replica
    /// starts counting again, so [`total_attempts`](Self::total_attempts) also applies.
    ///
    /// With three attempts or more, a replica keeps its last one for a longer outage. It pauses,
    /// without the lock, for a random 50% to 100% of the shortest of these: 20 minutes, a fifth of
    /// the time until the next occurrence, and the [catch-up window](Self::catch_up). The pause is
    /// never shorter than the backoff, and a [requested run](crate::Locker::trigger_job) ends it.
    /// It also ends 15 s before another schedule of the same job is due.
    pub fn attempts(mut self, per_replica: u32) -> Self {
        self.attempts = per_replica;
        self
    }

    /// Sets how often all replicas together start one occurrence, even if they crash. Defaults to
    /// 16 times [`attempts`](Self::attempts), and must not be zero.
    ///
    /// With a limit of 1, the job runs at most once per occurrence. An attempt starts only after
    /// the servers have counted it, so a crash or an outage at that moment can use it up.
    pub fn total_attempts(mut self, limit: u32) -> Self {
        self.total_attempts = Some(limit);
        self
    }

    /// Sets how long [`schedule_until`](crate::Locker::schedule_until) lets a run continue after
    /// the stop signal. Defaults to 25 s, which fits the default grace period of Kubernetes.
    pub fn drain_timeout(mut self, limit: Duration) -> Self {
        self.drain_timeout = limit;
        self
    }

    /// Returns the scheduled times after `time`, in order.
    pub fn times_after(&self, time: SystemTime) -> impl Iterator<Item = SystemTime> {
        let start = millis(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        iter::successors(self.after(start), |time| self.after(*time)).map(system_time)
    }

    /// Returns when the job `name` starts its run for the scheduled time `at`, after the jitter.
    #[cfg(feature = "cli")]
    #[doc(hidden)]
    #[must_use]
    pub fn start_with_jitter(&self, name: &str, at: SystemTime) -> SystemTime {
        let at = millis(at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        let named = Self { job: name.to_owned(), ..self.clone() };
        system_time(named.start_of(self.current(at)))
    }

    pub(crate) fn check(&self) -> Result<(), OptionsError> {
        if matches!(self.times, Times::Every(period) if period < MIN_PERIOD) {
            return Err(OptionsError::TooShort { name: "period", least: MIN_PERIOD });
        }
        if self.total_attempts == Some(0) {
            return Err(OptionsError::Zero { name: "total_attempts" });
        }
        if self.attempts == 0 { Err(OptionsError::Zero { name: "attempts" }) } else { Ok(()) }
    }

    /// Returns the latest occurrence that is due at `now`.
    pub(crate) fn current(&self, now: u64) -> Occurrence {
        let at = match &self.times {
            Times::Every(period) => {
                now.checked_rem(millis(*period)).map(|late| now.saturating_sub(late))
            }
            #[cfg(feature = "cron")]
            Times::Cron(cron) => cron.latest(now),
        };
        Occurrence { at: at.unwrap_or(0), next: self.after(now).unwrap_or(u64::MAX) }
    }

    pub(crate) fn after(&self, time: u64) -> Option<u64> {
        match &self.times {
            Times::Every(period) => time.checked_add(1)?.checked_next_multiple_of(millis(*period)),
            #[cfg(feature = "cron")]
            Times::Cron(cron) => cron.after(time),
        }
    }

    /// Counts the occurrences strictly between two times.
    pub(crate) fn count_between(&self, start: u64, end: u64) -> u64 {
        let times = iter::successors(self.after(start), |time| self.after(*time));
        times.take(MAX_COUNTED).take_while(|time| *time < end).map(|_| 1).sum()
    }

    /// Returns the end of the occurrence's jitter. Replicas of all versions must agree on it.
    pub(crate) fn start_of(&self, Occurrence { at, next }: Occurrence) -> u64 {
        let max = millis(self.jitter).min(next.saturating_sub(at) / 2);
        let hash = fingerprint(&[&self.job, &at.to_string()]);
        at.saturating_add(hash.checked_rem(max).unwrap_or(0))
    }

    /// Whether it is not too late for a first attempt of the occurrence.
    pub(crate) fn can_catch_up(&self, occurrence: Occurrence, now: u64) -> bool {
        now.saturating_sub(self.start_of(occurrence)) <= millis(self.catch_up)
    }

    /// Whether a replica that has just failed, after this many earlier `failures`, pauses before its
    /// next attempt. That is its last one, and the first retry is always quick.
    pub(crate) fn pauses_after(&self, failures: u32) -> bool {
        failures > 0 && failures.saturating_add(2) == self.attempts
    }

    /// The pause before a replica's last attempt, if the next occurrence is due in `left`. The random
    /// `percent` spreads jobs that have failed together.
    pub(crate) fn last_pause(&self, left: Duration, percent: u32) -> Duration {
        let longest = left.div_f64(5.0).min(MAX_LAST_PAUSE).min(self.catch_up);
        longest.mul_f64(0.5 + f64::from(percent) / 200.0)
    }

    /// Whether this schedule has a time in common with another one, whose [`after`](Self::after) is given.
    /// Only the next times after `now` are compared.
    pub(crate) fn coincides_with(
        &self,
        other_after: impl Fn(u64) -> Option<u64>,
        now: u64,
    ) -> bool {
        let mut searched_until = now;
        for _ in 0..MAX_COMPARED {
            let (Some(own), Some(theirs)) =
                (self.after(searched_until), other_after(searched_until))
            else {
                return false;
            };
            if own == theirs {
                return true;
            }
            // No common time precedes the later of the two.
            searched_until = own.max(theirs).saturating_sub(1);
        }
        false
    }

    /// How often all replicas together may start one occurrence.
    pub(crate) fn max_starts(&self) -> u32 {
        self.total_attempts.unwrap_or(self.attempts.saturating_mul(MAX_REPLICAS))
    }
}

/// Formats the times as `@every 1h30m` or `CRON_TZ=UTC 0 3 * * *`.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.times {
            Times::Every(period) => {
                f.write_str(EVERY)?;
                let mut rest = millis(*period);
                for (unit, size) in UNITS {
                    if let Some(count @ 1..) = rest.checked_div(size) {
                        write!(f, "{count}{unit}")?;
                    }
                    rest = rest.checked_rem(size).unwrap_or(0);
                }
                Ok(())
            }
            #[cfg(feature = "cron")]
            Times::Cron(cron) => cron.fmt(f),
        }
    }
}

pub(crate) fn system_time(unix_ms: u64) -> SystemTime {
    let epoch = SystemTime::UNIX_EPOCH;
    epoch.checked_add(Duration::from_millis(unix_ms)).unwrap_or(epoch)
}

impl Occurrence {
    /// The time until the next occurrence is due.
    pub(crate) fn left(self, now: u64) -> Duration {
        Duration::from_millis(self.next.saturating_sub(now))
    }

    /// The pause after a failure, for a replica with this many earlier failures.
    pub(crate) fn backoff(self, failures: u32) -> Duration {
        let first = self.left(self.at).div_f64(20.0).min(FIRST_BACKOFF);
        first.saturating_mul(2_u32.saturating_pow(failures)).min(MAX_BACKOFF)
    }
}
