//! Command-line arguments, from which the help, man pages and completions are generated.
#![expect(clippy::doc_markdown, reason = "these comments are terminal help text")]

mod reference;
mod deployment;
mod inspect;
mod run;
mod servers;

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use clap_complete::Shell;

use self::reference::{ALL_STATUSES, OUTPUT};
pub(crate) use self::{
    deployment::{Admit, FleetAction, Reset, Verify},
    inspect::{Format, Jobs, JobsAction, Selection, Who},
    run::{Cron, Exec, Hold, Run, Task, Watch},
    servers::Servers,
};

/// Run commands under distributed locks on Redis, Valkey, etcd, PostgreSQL, MySQL or SQLite
///
/// A lock has one holder at a time, or several readers, across all machines that use the same servers.
#[derive(Debug, Parser)]
#[command(name = "quorumlock", version, after_help = EXAMPLES)]
#[command(after_long_help = format!("{EXAMPLES}\n\n{ALL_STATUSES}\n\n{OUTPUT}"))]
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
  quorumlock run -n -E 0 report -- ./report.sh    # skip if the lock is held
  quorumlock who";

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    Run(Run),
    Lead(Task),
    Cron(Cron),
    /// Show the state of each server
    ///
    /// Exits with status 69 if too few servers are available to grant locks.
    ///
    /// A healthy fleet that has never been used is reported as able to lock, although its first
    /// locking client waits for a quarantine.
    ///
    /// JSON fields, which are also printed during an outage: can_lock, refusal, job_records, and
    /// nodes with node, votes and state.
    ///
    /// job_records shows whether job records have been copied to restarted Redis nodes. It is
    /// "copied" if all nodes vote and have them, "pending" if copying has not finished, "denied"
    /// if the clients lack the +scan ACL permission, and null unless there are several Redis nodes.
    Status(Format),
    Who(Who),
    /// Take a lock from its holder, and keep it blocked until it would have expired
    ///
    /// Lists the selected locks once, prompts for confirmation, and acts only on those acquisitions.
    /// If readers hold a lock, all of them are selected, or those that match --holder.
    /// Each holder's next renewal fails, and its lock stays blocked until it would have expired. The
    /// command waits for that, which takes up to one TTL, or one and a half on etcd. The commands of
    /// run, lead and cron are terminated in time. In other programs, blocking code and work that only
    /// holds a guard continue.
    /// A scheduled job is retried, unless you pause it with "quorumlock jobs pause".
    ///
    /// Exits with status 1 if no selected lock is held, 64 for a detached lock, which only
    /// "quorumlock free" releases, and 69 if a holder may have kept its lock. On Redis, omitting the
    /// name requires the +scan ACL permission.
    Revoke(Selection),
    /// Force the release of a lock
    ///
    /// Shows the holder and prompts for confirmation. A running holder may overlap with the next holder
    /// until it detects the loss, on Redis at its next renewal. "quorumlock revoke" avoids that.
    /// If readers hold a lock, all of them are selected, or those that match --holder.
    ///
    /// Exits with status 1 if the lock is not held, and 69 if the deletion fails on so many nodes that
    /// the holder may still have a quorum. If nothing is found while a node is quarantined, repeat the
    /// command after the quarantine. With raw_lock_keys, keys that quorumlock did not write are
    /// refused.
    Free(Selection),
    Jobs(Jobs),
    /// Check the servers for problems and suggest fixes
    ///
    /// Exits with status 1 if a problem is found or any node is not voting. Warnings do not change
    /// the status. They include a recorded TTL that lengthens Redis quarantines, a Sentinel
    /// failover that takes too long for held locks, and a MySQL login that a restart will break.
    ///
    /// JSON fields: is_well, those of "quorumlock status" except job_records, and for each node
    /// also master, version, policy, appendonly, lacks_rights, clock_off_ms, to_do and warnings.
    Doctor(Format),
    Verify(Verify),
    /// Change the list of Redis nodes, or end a long quarantine
    #[command(subcommand)]
    Fleet(FleetAction),
    /// Print the SQL that installs the PostgreSQL schema or the MySQL tables
    ///
    /// The output is for MySQL if the configured server is MySQL or MariaDB, and otherwise for
    /// PostgreSQL. Run the PostgreSQL schema in one transaction.
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    Schema {
        /// Print the SQL that upgrades an installed schema instead
        #[arg(long)]
        upgrade: bool,
    },
    /// Print a shell completion script
    Completions {
        /// Shell to generate completions for
        shell: Shell,
    },
    /// Write the man pages to a directory
    Man {
        /// Output directory, such as ~/.local/share/man/man1
        #[arg(value_name = "DIRECTORY")]
        folder: PathBuf,
    },
    /// Terminate the command before its lock expires (used internally by run and lead)
    #[command(hide = true)]
    Watch(Watch),
    /// Execute the command so that it dies with its parent (used internally by watch)
    #[command(hide = true)]
    Exec(Exec),
    /// Echo the input until a signal arrives (used internally by cron --drain)
    #[command(hide = true)]
    Witness {
        /// Only shown in the list of processes.
        job: Vec<std::ffi::OsString>,
    },
}
