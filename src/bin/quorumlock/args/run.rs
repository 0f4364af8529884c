//! The arguments of the subcommands that run a command.

use std::{ffi::OsString, time::Duration};

use clap::Args;

use crate::duration;

/// Run a command while holding a lock
///
/// The lock is renewed while the command runs. If the lock is lost, the command's process group
/// receives SIGTERM immediately and SIGKILL a quarter of the TTL later. If the servers stop
/// responding, the group receives SIGTERM when a quarter of the TTL remains and SIGKILL before the
/// lock expires. The command is terminated even if quorumlock itself is killed. Processes that
/// leave the group, for example with setsid, are not terminated.
///
/// Signals sent to quorumlock are forwarded to the command. Background processes that outlive the
/// command are terminated.
///
/// The command receives the lock name in QUORUMLOCK_NAME and a fencing token in QUORUMLOCK_TOKEN.
/// The token is greater than that of every earlier holder.
#[derive(Args, Debug)]
#[command(after_long_help = STATUSES, after_help = STATUSES)]
pub(crate) struct Run {
    /// Do not wait if another process holds the lock
    ///
    /// If restarted Redis servers prevent a quorum, this still waits for their quarantine, 10 s by
    /// default. Use -w 0 to fail instead; such runs keep failing until a client stays connected for
    /// the whole quarantine.
    #[arg(short = 'n', long, conflicts_with = "wait")]
    pub(crate) no_wait: bool,
    /// Maximum time to wait for the lock, such as 30s or 5m [default: no limit]
    ///
    /// Time spent connecting or waiting for a quarantine counts towards this limit. The connection
    /// timeout is TIME, clamped to between 2 s and 5 s.
    #[arg(short = 'w', long, value_name = "TIME", value_parser = duration::parse)]
    pub(crate) wait: Option<Duration>,
    /// Exit status if the lock is already held; 0 also suppresses the message
    #[arg(short = 'E', long, value_name = "STATUS", default_value_t = 75)]
    pub(crate) conflict_exit_code: u8,
    /// Maximum time to hold the lock; the command is terminated before it elapses
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    pub(crate) max_hold: Option<Duration>,
    /// Skip the command if it has succeeded on any machine in this period, such as 1d
    ///
    /// Use this when several machines run the same periodic job. Their timers may vary by a tenth
    /// of the period. QUORUMLOCK_TOKEN is not set.
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    pub(crate) once_per: Option<Duration>,
    /// Use a semaphore that allows up to NUMBER concurrent commands (at most 64)
    ///
    /// All callers should pass the same number. "quorumlock who" lists the permits as NAME#1,
    /// NAME#2 and so on. QUORUMLOCK_TOKEN is not set.
    #[arg(long, value_name = "NUMBER", conflicts_with = "once_per")]
    pub(crate) permits: Option<usize>,
    #[command(flatten)]
    pub(crate) task: Task,
}

/// Join a leader election and run a command while this process is the leader
///
/// There is one leader at a time. If leadership is lost, the command is terminated as described in
/// "quorumlock run --help", and restarted after re-election. If the command exits on its own,
/// quorumlock exits with the same status.
#[derive(Args, Debug)]
pub(crate) struct Task {
    /// Lock TTL: how long the lock stays held if this machine crashes
    ///
    /// The lock is renewed, so the command can outlast the TTL. The limit is max_ttl from the
    /// config file, or 1m if that is not set.
    #[arg(long, value_name = "TIME", value_parser = duration::parse, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// Name of the lock
    pub(crate) name: String,
    /// Command to run; it is executed directly, without a shell
    #[arg(value_name = "COMMAND")]
    pub(crate) program: OsString,
    /// Arguments for the command
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) arguments: Vec<OsString>,
}

const STATUSES: &str = "\
Exit status: the command's own status, 128 + N if signal N terminated it, or:
   64  invalid arguments or config file
   69  too few servers are available; the command did not run
   70  the lock was lost before the command finished
   75  the lock is already held (see -E)
  126  the command could not be executed
  127  the command was not found";
