//! The state of a scheduled job, as an operator sees it.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

/// The state of a job that [`Locker::schedule`](crate::Locker::schedule) runs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobStatus {
    /// The job's name.
    pub name: String,
    /// The most recently deployed schedule, if the job's record has one.
    pub schedule: Option<String>,
    /// The time of a pending retry or else the next scheduled time, unless the job is paused. It is
    /// in the past if no replica has handled it, because a run is in progress or waiting for its
    /// [jitter](crate::Schedule::jitter), or because no replica is running.
    pub next_run: Option<SystemTime>,
    /// Whether the job is [paused](crate::Locker::pause_job).
    pub is_paused: bool,
    /// Whether a [requested run](crate::Locker::trigger_job) has yet to start.
    pub is_triggered: bool,
    /// The latest attempt, if there was one.
    pub last_run: Option<JobRun>,
    /// The first 256 characters of the latest error, until a run succeeds.
    pub last_error: Option<String>,
}

/// One attempt to run a job.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobRun {
    /// When the attempt started.
    pub started: SystemTime,
    /// How long it took, if it has succeeded or failed.
    pub duration: Option<Duration>,
    /// How it ended.
    pub outcome: JobOutcome,
    /// The [identity](crate::LockerBuilder::identity) of its replica, if known.
    pub host: Option<String>,
}

/// The outcome of a [`JobRun`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JobOutcome {
    /// The attempt is in progress.
    Running,
    /// The job returned `Ok`.
    Succeeded,
    /// The job returned an error.
    Failed,
    /// The replica crashed, lost the lock or cancelled the job.
    Interrupted,
    /// The job's record has no outcome for the attempt.
    Unknown,
}

impl JobOutcome {
    pub(crate) fn parse(text: &str) -> Self {
        let known = [Self::Running, Self::Succeeded, Self::Failed, Self::Interrupted];
        known.into_iter().find(|outcome| outcome.to_string() == text).unwrap_or(Self::Unknown)
    }
}

impl fmt::Display for JobOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Interrupted => "interrupted",
            Self::Unknown => "unknown",
        })
    }
}
