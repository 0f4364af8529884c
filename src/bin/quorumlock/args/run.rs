//! The arguments of the subcommands that run a command.

use std::{env, ffi::OsString, time::Duration};

use clap::Args;

use super::reference::{PROCESSES, STATUSES};
use crate::duration;

/// Run a command while holding a lock
///
/// The lock is renewed while the command runs. If the lock is lost, the command and its descendants
/// receive SIGTERM immediately and SIGKILL a quarter of the TTL later. If the servers stop
/// responding, they receive SIGTERM when a quarter of the TTL remains and SIGKILL before the
/// lock expires. The command is terminated even if quorumlock itself is killed. On systems other
/// than Linux, only the command's process group is terminated.
///
/// Termination signals sent to quorumlock are forwarded to the command and its descendants, unless
/// you pass --single-child. Background processes that outlive the command are terminated, except
/// daemons that called setsid. A successful command then fails with status 70.
///
/// The command receives the lock name in QUORUMLOCK_NAME and a fencing token in QUORUMLOCK_TOKEN.
/// The token is greater than that of every earlier holder.
///
/// Locks are not reentrant. While an enclosing run, lead or cron holds the same lock, a run fails at
/// once with the status of -E. It finds the enclosing runs in QUORUMLOCK_ENCLOSING, and confirms
/// them on the servers. A -s inside a -s enters, or fails at once if a writer is waiting.
#[derive(Args, Debug)]
#[command(after_long_help = format!("{STATUSES}\n\n{PROCESSES}"), after_help = STATUSES)]
#[command(mut_arg("command", |arg| arg.required(false).required_unless_present("script")))]
#[expect(clippy::struct_excessive_bools, reason = "the flags are separate options")]
pub(crate) struct Run {
    /// Do not wait if another process holds the lock
    ///
    /// This still waits for a quarantine: by default, 10 s on new servers, and after a Redis or MySQL
    /// restart or a PostgreSQL crash. Use -w 0 to fail instead.
    ///
    /// On SQLite, a run also waits for up to 30 s while other processes keep committing to the
    /// file, and as long again to release its lock.
    #[arg(short = 'n', long, aliases = ["nb", "nonblock"], conflicts_with = "wait")]
    pub(crate) no_wait: bool,
    /// Maximum time to wait for the lock, such as 30s or 5m [default: no limit]
    ///
    /// Time spent connecting or waiting for a quarantine counts towards this limit. Servers that are
    /// unreachable at startup are retried for TIME, but at least 2 s; without this option, for 5 s.
    ///
    /// Unlike with flock, -w 0 is not -n: it also fails in the quarantine of a new or restarted server.
    ///
    /// A connection attempt always gets 2 s, or connect_timeout if that is shorter. With slow DNS,
    /// a limit below 6 s is exceeded by 1 s more. A handshake
    /// or attempt in progress may finish up to a few seconds after the limit.
    #[arg(short = 'w', long, alias = "timeout", value_name = "TIME", value_parser = duration::parse)]
    pub(crate) wait: Option<Duration>,
    /// Exit status if the lock is already held; 0 also suppresses the message
    #[arg(short = 'E', long, value_name = "STATUS", default_value_t = 75)]
    pub(crate) conflict_exit_code: u8,
    /// Skip the command if it has already succeeded in this period, such as 1d
    ///
    /// Use this when cron starts the same job on several machines, and set TIME to the interval
    /// between runs. After a success, all machines skip the command until 90% of TIME has passed
    /// since it started. After a failure, the next machine runs it. QUORUMLOCK_TOKEN is not set.
    ///
    /// After SIGTERM, SIGINT, SIGHUP or SIGQUIT, status 0 does not count as a success, and becomes
    /// 128 + N. A command that succeeds but leaves background processes counts, despite status 70.
    ///
    /// If the command is running on another machine, this run waits for it. It takes over if that
    /// run fails, and skips if it succeeds, even after the period has ended. Shortening TIME does
    /// not shorten an existing record; a warning is printed while that record outlasts the new
    /// period. Readers of the lock never count as a run of the command.
    ///
    /// On SQLite, this option doubles a command's disk writes. If dozens of such commands start
    /// together, pass --ttl 30s.
    #[arg(long, value_name = "TIME", value_parser = duration::parse_period, group = "mode")]
    pub(crate) once_per: Option<Duration>,
    /// Use a semaphore that allows up to NUMBER concurrent commands (at most 512)
    ///
    /// All callers should pass the same number. "quorumlock who" lists the permits as NAME#1,
    /// NAME#2 and so on. The command receives its number in QUORUMLOCK_PERMIT. QUORUMLOCK_TOKEN is
    /// not set.
    #[arg(long, value_name = "NUMBER", group = "mode")]
    pub(crate) permits: Option<usize>,
    /// Share the lock with other readers; every other holder of NAME is a writer, and has it alone
    ///
    /// A reader waits for the current writer, and for those that are already waiting.
    ///
    /// QUORUMLOCK_TOKEN is not set. The command receives QUORUMLOCK_SHARED_TOKEN instead, which is
    /// greater than the token of every earlier writer, and less than that of every later one. To
    /// reject earlier writers, raise their fence to it before reading. Never write with it, because
    /// other readers can have the same token.
    #[arg(short, long, conflicts_with_all = ["permits", "exclusive"])]
    pub(crate) shared: bool,
    /// Run SCRIPT with $SHELL, or /bin/sh, instead of a command, as flock -c does
    #[arg(short = 'c', long = "command", value_name = "SCRIPT", conflicts_with = "command")]
    script: Option<OsString>,
    /// Hold the lock alone, as a writer; this is the default, and is accepted for flock's sake
    #[arg(short = 'x', short_alias = 'e', long, conflicts_with = "permits")]
    exclusive: bool,
    /// Ignored, because the command inherits no file descriptor for the lock
    #[arg(short = 'o', long, hide = true)]
    close: bool,
    #[command(flatten)]
    pub(crate) task: Task,
}

/// Explains why `job`, which is a subcommand or an option, cannot be combined with `-s`.
fn refuse_shared(job: &str) -> String {
    format!(
        "{job} cannot take -s, because its lock keeps replicas from running together; give the job its \
         own name, and read inside it: quorumlock cron backup … -- quorumlock run -s db -- …"
    )
}

impl Run {
    /// Translates the options that come from flock.
    pub(crate) fn without_flock_options(mut self) -> Result<Self, String> {
        if self.shared && self.once_per.is_some() {
            return Err(refuse_shared("--once-per"));
        }
        if let Some(script) = self.script.take() {
            let shell = env::var_os("SHELL").filter(|shell| !shell.is_empty());
            self.task.command = vec![shell.unwrap_or("/bin/sh".into()), "-c".into(), script];
        }
        Ok(self)
    }
}

/// Join a leader election and run a command while this process is the leader
///
/// There is one leader at a time. If leadership is lost, the command is terminated as described in
/// "quorumlock run --help", and restarted after re-election. If the command exits on its own,
/// quorumlock exits with the same status. Warnings, such as outages, are printed to stderr.
///
/// A command that is missing, is not executable or names a missing script interpreter is refused
/// before connecting. The warnings name each cause of a node's outage, such as rejected
/// credentials, and the node's recovery. An outage shorter than 5 s is not reported. A standby prints
/// one line when it waits, and one when it is elected. quorumlock also exits when --max-hold elapses.
#[derive(Args, Debug)]
pub(crate) struct Task {
    #[command(flatten)]
    pub(crate) hold: Hold,
    /// Name of the lock
    pub(crate) name: String,
    /// Command to run without a shell; everything after its name is passed to it
    #[arg(required = true, trailing_var_arg = true)]
    pub(crate) command: Vec<OsString>,
}

impl Task {
    /// Fails if `--` precedes the name, which is then probably the first word of the command.
    pub(crate) fn check_name(&self) -> Result<(), &'static str> {
        let after_dashes = env::args_os().skip_while(|argument| argument != "--").skip(1).count();
        let follows_dashes = !self.command.is_empty() && after_dashes > self.command.len();
        if follows_dashes && !self.name.starts_with('-') {
            return Err("the lock's name is missing; put it before --");
        }
        Ok(())
    }
}

/// Run a command on a schedule, on one of the machines that run this subcommand
///
/// Runs in the foreground until it receives a signal, and prints warnings to stderr. Runs never
/// overlap. After a failure, each machine retries with backoff until it has made --attempts
/// attempts, but never after the next run is due. The command is supervised as described in
/// "quorumlock run --help", and also receives its scheduled time in QUORUMLOCK_SCHEDULED_AT, in
/// seconds since the Unix epoch.
///
/// The command is checked, and outages are reported, as described in "quorumlock lead --help".
/// The next run is printed at the start, and failed and skipped runs are reported too.
///
/// After SIGTERM, SIGINT, SIGHUP or SIGQUIT, the exit
/// status is 128 plus the signal's number.
#[derive(Args, Debug)]
#[command(override_usage = "quorumlock cron [OPTIONS] <NAME> <SCHEDULE> <COMMAND>...
       quorumlock cron [OPTIONS] --next <NUMBER> <SCHEDULE>")]
pub(crate) struct Cron {
    /// Time zone of the schedule, such as Europe/Berlin; a CRON_TZ= prefix takes precedence [default: UTC]
    ///
    /// The variable TZ and the time zone of this machine are ignored.
    #[arg(long, value_name = "ZONE")]
    pub(crate) tz: Option<String>,
    /// How late a missed run may still start
    ///
    /// Values below 5s count as 5s.
    #[arg(long, value_name = "TIME", value_parser = duration::parse_period, default_value = "1h")]
    pub(crate) catch_up: Duration,
    /// Delay each run by up to TIME, to spread jobs that share a schedule
    ///
    /// All machines compute the same delay from the name and the scheduled time. It is at most half
    /// the time to the next run. Retries and requested runs are not delayed.
    #[arg(long, value_name = "TIME", value_parser = duration::parse, default_value = "0s")]
    pub(crate) jitter: Duration,
    /// Maximum number of attempts per scheduled time on this machine
    ///
    /// With 3 or more, the last attempt follows a pause of up to 20 minutes, a fifth of the time to
    /// the next run, or --catch-up, whichever is shortest.
    #[arg(long, value_name = "NUMBER", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) attempts: u32,
    /// Maximum number of attempts per scheduled time on all machines together; 1 means at most once [default: 16 times --attempts]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) total_attempts: Option<u32>,
    /// On a termination signal, let the current run finish for up to TIME
    ///
    /// SIGTERM, SIGINT, SIGHUP and SIGQUIT are then not forwarded, and no new run starts. After TIME
    /// or a second signal, the command is terminated, and the run counts as failed even if it exits
    /// with status 0. Signals that reach the command directly bypass the drain, as with Ctrl-C on a
    /// terminal or systemd's default KillMode.
    ///
    /// Without this option, the signal is forwarded immediately, and quorumlock waits for the command.
    /// A run whose command has received one of these signals counts as failed, even with status 0.
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    pub(crate) drain: Option<Duration>,
    /// Print the next NUMBER run times in the schedule's time zone, and exit
    ///
    /// This needs no server, config file, name or command. Like every option, it must come before
    /// the command. The times do not include --jitter.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) next: Option<u16>,
    /// Refused with advice, because readers would run the job together
    #[arg(short, long, hide = true)]
    shared: bool,
    #[command(flatten)]
    pub(crate) hold: Hold,
    /// Name of the job and its lock
    pub(crate) name: String,
    /// Cron expression, such as '0 3 * * *' or @daily; with six fields, the first is the second
    #[arg(required_unless_present = "next")]
    schedule: Option<String>,
    /// Command to run without a shell; everything after its name is passed to it
    #[arg(required_unless_present = "next", trailing_var_arg = true)]
    pub(crate) command: Vec<OsString>,
}

impl Cron {
    pub(crate) fn check_exclusive(&self) -> Result<(), String> {
        if self.shared { Err(refuse_shared("cron")) } else { Ok(()) }
    }

    pub(crate) fn zone(&self) -> &str {
        self.tz.as_deref().unwrap_or("UTC")
    }

    /// With `--next`, a single argument is the schedule.
    pub(crate) fn expression(&self) -> &str {
        self.schedule.as_ref().unwrap_or(&self.name)
    }
}

#[derive(Args, Debug)]
#[expect(clippy::struct_field_names, reason = "the fields name the options")]
pub(crate) struct Hold {
    /// Lock TTL: how long the lock stays held if this machine crashes [default: 10s, or max_ttl if shorter]
    ///
    /// The lock is renewed, so the command can outlast the TTL. The limit is --max-ttl.
    #[arg(id = "ttl", long, value_name = "TIME", value_parser = duration::parse)]
    pub(crate) requested_ttl: Option<Duration>,
    /// Set once the config file has been read.
    #[arg(skip)]
    pub(crate) ttl: Duration,
    /// Terminate the command after it has run for this long, and fail with status 70
    ///
    /// The command receives SIGTERM after TIME and SIGKILL a quarter of the TTL later. The lock is
    /// held until the command has exited. With cron, the run counts as failed, and quorumlock keeps
    /// running.
    #[arg(long, value_name = "TIME", value_parser = duration::parse_positive)]
    pub(crate) max_hold: Option<Duration>,
    /// Forward signals only to the command, which then stops its own child processes
    ///
    /// Use this for a server with worker processes, such as Celery, whose tasks a signal would
    /// interrupt. Processes that remain when the command has exited receive the signal then. A lost
    /// lock and --max-hold still terminate all of them. A terminal still sends Ctrl-C to all of them.
    ///
    /// A shell script does not pass signals on, so it must exec its last command.
    #[arg(long)]
    pub(crate) single_child: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Watch {
    #[arg(long)]
    pub(crate) single_child: bool,
    pub(crate) ttl_ns: u64,
    pub(crate) until_ns: u64,
    pub(crate) max_hold_ns: u64,
    pub(crate) claim: String,
    #[arg(required = true)]
    pub(crate) command: Vec<OsString>,
}

#[derive(Args, Debug)]
pub(crate) struct Exec {
    /// The ID of the watcher process.
    pub(crate) parent: u32,
    pub(crate) program: OsString,
    pub(crate) arguments: Vec<OsString>,
}
