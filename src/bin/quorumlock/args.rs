//! What can be said on the command line. Help, man page and completions come from here.
#![expect(clippy::doc_markdown, reason = "what stands here is read on a terminal")]

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;

use crate::span;

/// Locks on Redis and Valkey for shell scripts, and a look at who has them.
///
/// A lock is held by one command at a time, on all machines that use the same servers.
#[derive(Debug, Parser)]
#[command(name = "quorumlock", version, after_help = EXAMPLES, disable_help_subcommand = true)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) servers: Servers,
    #[command(subcommand)]
    pub(crate) action: Action,
}

const EXAMPLES: &str = "\
Examples:
  export QUORUMLOCK_NODES=redis://10.0.0.1,redis://10.0.0.2,redis://10.0.0.3
  quorumlock run backup -- ./backup.sh
  quorumlock run -n -E 0 report -- ./report.sh    does nothing if another machine is at it
  quorumlock who";

/// Which servers keep the locks.
#[derive(Args, Debug)]
#[command(next_help_heading = "Servers")]
pub(crate) struct Servers {
    /// The servers, or the one: redis://[[user]:password@]host[:port][/database]
    ///
    /// Everybody on this machine can read the command line: a URL with a password belongs into the variable or the file.
    #[arg(long, value_name = "URL,…", global = true)]
    #[arg(env = "QUORUMLOCK_NODES", hide_env_values = true)]
    pub(crate) nodes: Vec<String>,
    /// A file with the line: nodes = ["redis://…", …]
    ///
    /// It may also set key_prefix, max_ttl and existing_fleet, as programs that use the same locks do. Without this
    /// option it is ~/.config/quorumlock.toml or /etc/quorumlock.toml.
    #[arg(long, value_name = "FILE", global = true, env = "QUORUMLOCK_CONFIG")]
    pub(crate) config: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    Run(Run),
    Lead(Task),
    /// Shows which servers vote
    ///
    /// The exit status is 69 if they are too few to give locks.
    Status(Format),
    Who(Who),
    Free(Free),
    /// Looks for what is wrong with the servers, and says what to do
    ///
    /// The exit status is 1 if there is something to do.
    Doctor(Format),
    /// Writes completions for a shell
    Completions {
        /// For which
        shell: Shell,
    },
    /// Writes the man pages into a folder
    Man {
        /// Such as ~/.local/share/man/man1
        folder: PathBuf,
    },
    /// Ends the command when its lock ends. For `run`, which starts it.
    #[command(hide = true)]
    Watch {
        ttl_ns: u64,
        until_ns: u64,
    },
}

/// Runs a command while it holds a lock
///
/// The lock is renewed for as long as the command runs. If it is lost, the command and all that it has started get
/// SIGTERM at once, and SIGKILL a quarter of the ttl later. If the servers are silent, they get SIGTERM when a quarter of
/// the ttl is left, and SIGKILL before the lock ends. So nothing of it runs when another can have the lock, also when
/// quorumlock itself is killed. Processes that leave the process group, as by setsid, are not reached.
///
/// What the command has left running when it ends is ended, too. Signals to quorumlock go to the command. It finds the
/// lock's name in QUORUMLOCK_NAME, and in QUORUMLOCK_TOKEN a number that is larger than that of every holder before.
#[derive(Args, Debug)]
#[command(after_long_help = STATUSES, after_help = STATUSES)]
pub(crate) struct Run {
    /// Do not wait if another process holds the lock
    ///
    /// If restarted servers prevent a quorum, this still waits for their quarantine, 10 s by default. With -w 0 runs fail
    /// instead, and keep failing until a client stays connected for that long.
    #[arg(short = 'n', long, conflicts_with = "wait")]
    pub(crate) no_wait: bool,
    /// How long to wait for the lock, as 30s or 5m [default: until it is free]
    ///
    /// Time spent connecting or waiting for a quarantine counts towards this limit. Connecting itself times out after
    /// TIME, but after at least 2 s and at most 5 s.
    #[arg(short = 'w', long, value_name = "TIME", value_parser = span::parse)]
    pub(crate) wait: Option<Duration>,
    /// The exit status if somebody else has the lock. With 0 nothing is printed either
    #[arg(short = 'E', long, value_name = "STATUS", default_value_t = 75)]
    pub(crate) conflict_exit_code: u8,
    /// End the command if it runs for so long
    #[arg(long, value_name = "TIME", value_parser = span::parse)]
    pub(crate) max_hold: Option<Duration>,
    /// Do nothing if the command has succeeded in this period, as 1d, on any machine
    ///
    /// For timers of that period on several machines, which may differ by a tenth of it. QUORUMLOCK_TOKEN is not set
    /// then.
    #[arg(long, value_name = "TIME", value_parser = span::parse)]
    pub(crate) once_per: Option<Duration>,
    /// Let so many commands run at a time instead of one
    ///
    /// Everybody should say the same number, at most 64. QUORUMLOCK_TOKEN is not set then. The places are the locks
    /// NAME#1, NAME#2 and so on, as who shows them.
    #[arg(long, value_name = "NUMBER", conflicts_with = "once_per")]
    pub(crate) permits: Option<usize>,
    #[command(flatten)]
    pub(crate) task: Task,
}

/// Runs a command for as long as this machine is the leader
///
/// One machine leads at a time. If it loses the lead, the command is ended as by run, and starts again when the machine
/// leads again. When the command ends by itself, quorumlock does, too, with its exit status.
#[derive(Args, Debug)]
pub(crate) struct Task {
    /// How long others wait for the lock after this machine has died, at most 1m
    #[arg(long, value_name = "TIME", value_parser = span::parse, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// What to lock
    pub(crate) name: String,
    /// What to run. There is no shell in between
    #[arg(value_name = "COMMAND")]
    pub(crate) program: OsString,
    /// What the command is given
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) arguments: Vec<OsString>,
}

#[derive(Args, Debug)]
pub(crate) struct Format {
    /// Write JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// Shows who has which lock
///
/// The exit status is 1 if nobody has one. To list all locks, the user on the servers needs the right to SCAN.
#[derive(Args, Debug)]
pub(crate) struct Who {
    /// Only this lock
    pub(crate) name: Option<String>,
    /// Write JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// Takes a lock away from its holder
///
/// Says whose it is, and asks before. A holder that still works is told with its next renewal, and may work beside the
/// next one until then: better end the holder.
#[derive(Args, Debug)]
pub(crate) struct Free {
    /// The lock
    pub(crate) name: String,
    /// Do not ask
    #[arg(short, long)]
    pub(crate) yes: bool,
}

const STATUSES: &str = "\
Exit status: that of the command; 128 + n if signal n ended it; and
   64  the call or the file of servers is wrong
   69  too few servers answered, so nothing was run
   70  the lock was lost before the command had ended
   75  somebody else has the lock (see -E)
  126  the command cannot be run
  127  there is no such command";
