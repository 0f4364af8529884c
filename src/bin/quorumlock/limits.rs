//! Computes termination deadlines and exit statuses.

use std::{os::unix::process::ExitStatusExt, process::ExitStatus, time::Duration};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

/// The deadlines that determine when the command is terminated, on the system clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    ttl: Duration,
    /// The end of the validity.
    until: Duration,
    /// When to start termination, regardless of the remaining validity.
    stop: Duration,
}

impl Limits {
    pub(crate) fn new(ttl: Duration, until: Duration) -> Self {
        Self { ttl, until, stop: Duration::MAX }
    }

    /// Records the validity deadline after a renewal.
    pub(crate) fn renew(&mut self, until: Duration) {
        self.until = until;
    }

    /// Schedules termination for `at`, unless it is already scheduled earlier.
    pub(crate) fn stop(&mut self, at: Duration) {
        self.stop = self.stop.min(at);
    }

    /// The grace period between SIGTERM and SIGKILL.
    pub(crate) fn grace(&self) -> Duration {
        part(self.ttl, 4)
    }

    /// When SIGTERM is due.
    pub(crate) fn term_at(&self) -> Duration {
        self.stop.min(self.until.saturating_sub(self.grace()))
    }

    /// When SIGKILL is due. This is always before the validity ends.
    pub(crate) fn kill_at(&self) -> Duration {
        let end = self.until.saturating_sub(part(self.ttl, 20));
        self.term_at().saturating_add(self.grace()).min(end)
    }
}

/// Divides a duration, returning zero if `parts` is zero.
pub(crate) fn part(span: Duration, parts: u32) -> Duration {
    span.checked_div(parts).unwrap_or_default()
}

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum End {
    /// The command exited with this status.
    Exited(u8),
    /// A signal terminated the command or interrupted the wait for the lock.
    Signalled(u8),
    /// The command was not found or could not be executed.
    NotStarted { is_missing: bool },
    /// The lock is already held. Contains the exit status set by `-E`.
    Held(u8),
    /// Too few nodes were available.
    NoQuorum,
    /// The lock was lost before the command finished.
    Lost,
    /// The command was terminated because of `--max-hold`.
    MaxHold,
    /// This process received SIGINT, and it ended the command or the wait.
    Interrupted,
    /// The arguments or configuration are invalid.
    Usage,
}

impl End {
    /// Converts the command's exit status.
    pub(crate) fn of(status: ExitStatus) -> Self {
        let number = |number: Option<i32>| number.and_then(|number| u8::try_from(number).ok());
        let by_signal = || Self::Signalled(number(status.signal()).unwrap_or(0));
        number(status.code()).map_or_else(by_signal, Self::Exited)
    }

    /// Returns the outcome for a signal received before the command started.
    pub(crate) fn by(signal: Signal) -> Self {
        if signal == Signal::INT {
            return Self::Interrupted;
        }
        Self::Signalled(u8::try_from(signal.as_raw()).unwrap_or(0))
    }

    /// The exit status.
    pub(crate) fn status(self) -> u8 {
        match self {
            Self::Exited(status) | Self::Held(status) => status,
            Self::Signalled(signal) => signal.saturating_add(128),
            Self::NotStarted { is_missing: true } => 127,
            Self::NotStarted { is_missing: false } => 126,
            Self::NoQuorum => 69,
            Self::Lost | Self::MaxHold => 70,
            Self::Interrupted => 130,
            Self::Usage => 64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[track_caller]
    fn check(limits: Limits, term_at: u64, kill_at: u64) {
        assert_eq!((limits.term_at(), limits.kill_at()), (MS(term_at), MS(kill_at)));
    }

    #[test]
    fn command_is_killed_before_the_lock_expires() {
        let mut limits = Limits::new(MS(10_000), MS(10_000));
        check(limits, 7_500, 9_500);
        limits.renew(MS(13_000));
        check(limits, 10_500, 12_500);
    }

    #[test]
    fn grace_period_is_capped_by_validity() {
        let mut limits = Limits::new(MS(10_000), MS(10_000));
        limits.stop(MS(3_000));
        check(limits, 3_000, 5_500);
        limits.stop(MS(4_000));
        check(limits, 3_000, 5_500);

        let mut late = Limits::new(MS(10_000), MS(10_000));
        late.stop(MS(9_000));
        check(late, 7_500, 9_500);
    }

    #[test]
    fn late_renewal_does_not_cancel_termination() {
        let mut limits = Limits::new(MS(10_000), MS(10_000));
        limits.stop(limits.term_at());
        limits.renew(MS(18_000));
        check(limits, 7_500, 10_000);
    }

    #[test]
    fn outcomes_map_to_exit_statuses() {
        let ends = [
            (End::Exited(3), 3),
            (End::Signalled(15), 143),
            (End::NotStarted { is_missing: true }, 127),
            (End::NotStarted { is_missing: false }, 126),
            (End::Held(1), 1),
            (End::NoQuorum, 69),
            (End::Lost, 70),
            (End::Usage, 64),
        ];
        for (end, status) in ends {
            assert_eq!(end.status(), status, "{end:?}");
        }
    }
}
