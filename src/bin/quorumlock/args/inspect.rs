//! The arguments of the subcommands that inspect or repair locks.

use std::time::Duration;

use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};

use crate::duration;

#[derive(Args, Debug)]
pub(crate) struct Format {
    /// Print JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
}

/// List held locks and their holders
///
/// Exits with status 1 if no matching lock is held. On Redis, omitting the name requires the +scan
/// ACL permission, and counting waiters requires +zrange.
///
/// MODE is "shared" for a reader, and otherwise "exclusive". Each reader has its own row.
///
/// A key that was set by hand has the holder "(unknown)". AGE is the time since the holder first
/// requested the lock, including its wait. It is empty for detached and resumed locks, and if the
/// holder's version does not record that time. WAITERS counts the waiters that are queued on the
/// servers, but not those that poll or are queued inside a client. It is empty if the count is
/// unknown.
///
/// With raw_lock_keys, a name or prefix is required. If nothing is found while a node is
/// quarantined, a notice is printed; repeat the command after the quarantine.
///
/// JSON fields for each holder: lock, holder, mode, remaining_ms (null without a TTL), and waiters and
/// age_ms (null if unknown).
#[derive(Args, Debug)]
pub(crate) struct Who {
    /// Show only this lock, including its permits
    pub(crate) name: Option<String>,
    /// Show only the locks whose name starts with this text
    #[arg(long, value_name = "TEXT", conflicts_with = "name")]
    pub(crate) prefix: Option<String>,
    /// Print JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
}

// The locks that `free` and `revoke` act on. An empty prefix is refused, because an unset shell
// variable would select every lock.
#[derive(Args, Debug)]
pub(crate) struct Selection {
    /// Name of the lock
    #[arg(required_unless_present_any = ["prefix", "holder"])]
    pub(crate) name: Option<String>,
    /// Select the locks whose name starts with this text
    #[arg(long, value_name = "TEXT", conflicts_with = "name", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) prefix: Option<String>,
    /// Select only the locks of this holder, as "quorumlock who" shows it
    #[arg(long, value_name = "IDENTITY", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) holder: Option<String>,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// Show and control jobs
///
/// Without a subcommand, prints the table of "jobs status", and counts the completion records of jobs
/// that have no schedule. With only --json, prints the records of "jobs list", which omit a job
/// that has never succeeded. To monitor jobs, use "jobs status --json".
///
/// During a quarantine, "jobs" and "jobs status" exit with status 69 if they find nothing, because
/// the servers may have lost the jobs. The JSON fields of pause, resume, run, cancel and remove are
/// job and changed.
#[derive(Args, Debug)]
pub(crate) struct Jobs {
    #[command(subcommand)]
    pub(crate) action: Option<JobsAction>,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum JobsAction {
    /// Show the schedule, next run and last run of each scheduled job
    ///
    /// Times are in UTC. Exits with status 1 if NAME is not a scheduled job. On Redis, this
    /// requires the +scan ACL permission unless NAME is given.
    ///
    /// The outcome is running, succeeded, failed, interrupted, or unknown if none was recorded.
    /// A next run in the past means that a run is in progress, that the job is waiting for its
    /// jitter, or that no machine schedules the job.
    ///
    /// JSON fields for each job: job, schedule, next_run, paused, run_requested, last_start,
    /// duration_ms, outcome, host and last_error. Times are RFC 3339, and unknown values are null.
    Status {
        /// Show only this job
        name: Option<String>,
    },
    /// Stop all machines from starting a scheduled job
    ///
    /// A run in progress continues. Exits with status 1 if NAME is not a scheduled job.
    Pause {
        /// Name of the job
        name: String,
    },
    /// Resume a paused job at its next scheduled time, without catching up
    ///
    /// Waits 3 s for the machines to read the change, so that none restores the pause after a crash.
    Resume {
        /// Name of the job
        name: String,
    },
    /// Request one run of a scheduled job, even if it is paused
    ///
    /// A machine that schedules the job starts the run within 5 s, or after the run in progress.
    /// This does not wait for it. If the latest scheduled run is due, was missed or has failed, and
    /// can still start, this is that run. Otherwise it is an extra run, which is not retried. The
    /// request expires after a day. Exits with status 1 if NAME is not a scheduled job.
    Run {
        /// Name of the job
        name: String,
    },
    /// Withdraw a request of "jobs run" that has not started
    ///
    /// A run in progress continues. Exits with status 1 if NAME is not a scheduled job.
    Cancel {
        /// Name of the job
        name: String,
    },
    /// Remove a retired job's history and requested run
    ///
    /// Holds the job's lock, and keeps its completion records. A machine that still schedules the
    /// job registers it as new. A pause stays, so a later job of this name needs "jobs resume".
    /// Exits with status 1 if NAME is not a scheduled job, and 75 if the job is running.
    Remove {
        /// Name of the job
        name: String,
        /// How long to wait for the job's lock
        #[arg(short, long, value_name = "TIME", default_value = "2s", value_parser = duration::parse)]
        wait: Duration,
    },
    /// List the completion records
    ///
    /// A completion record prevents a job from running again until the record expires. On Redis,
    /// this requires the +scan ACL permission.
    ///
    /// JSON fields for each record: job and remaining_ms.
    List,
    /// Delete a completion record, so that its job can run again
    ///
    /// Holds the job's lock during the deletion. Exits with status 1 if the record does not exist,
    /// 75 if the job is running, and 69 unless every node confirms the deletion.
    ///
    /// One remaining copy would restore the others, so repeat the command when all nodes are
    /// reachable. For a scheduled job, prefer "jobs run", because a reset occurrence only runs
    /// again once a machine restarts its scheduler.
    ///
    /// JSON fields: job and deleted.
    Reset {
        /// Name of the record, as listed by `quorumlock jobs list`
        name: String,
        /// How long to wait for the job's lock
        #[arg(short, long, value_name = "TIME", default_value = "2s", value_parser = duration::parse)]
        wait: Duration,
    },
}
