//! Maps the outcome of a run to an exit status.

use std::{os::unix::process::ExitStatusExt, process::ExitStatus};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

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
    /// The command succeeded, but its background processes had to be terminated.
    Abandoned,
    /// This process received SIGINT, and it ended the command or the wait.
    Interrupted,
    /// The arguments or configuration are invalid.
    Usage,
    /// The output could not be written to stdout.
    Unwritten,
}

impl End {
    /// A held lock or a server that is still in use has blocked an administrative command.
    pub(crate) const IN_USE: Self = Self::Held(75);

    /// Converts the command's exit status.
    pub(crate) fn of(status: ExitStatus) -> Self {
        if let Some(code) = status.code().and_then(|code| u8::try_from(code).ok()) {
            return Self::Exited(code);
        }

        let signal = status.signal().and_then(|signal| u8::try_from(signal).ok());
        Self::Signalled(signal.unwrap_or(0))
    }

    /// Returns the outcome for a signal that has stopped the wait or the run.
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
            Self::Lost | Self::MaxHold | Self::Abandoned => 70,
            Self::Interrupted => 130,
            Self::Usage => 64,
            Self::Unwritten => 74,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
