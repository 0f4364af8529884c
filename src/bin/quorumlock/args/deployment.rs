//! The arguments of the subcommands that test or change a deployment.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, value_parser};

use crate::duration;

/// Test the servers while you restart them or trigger a failover
///
/// Independent clients contend for scratch locks and check that holders never overlap and that
/// fencing tokens increase. This command injects no faults. Ctrl-C ends the test early.
///
/// Exits with status 1 if a check fails, and 69 if no lock was granted or the test ends during an
/// outage of more than 1 s. Lost locks and earlier outages are only reported.
#[derive(Args, Debug)]
pub(crate) struct Verify {
    /// Length of the test, at most 1d, or 1h with --all
    #[arg(long, value_name = "TIME", value_parser = duration::parse, default_value = "1m")]
    pub(crate) duration: Duration,
    /// Number of clients; each makes at most 20 acquisitions per second
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u8).range(2..=32), default_value_t = 4)]
    pub(crate) clients: u8,
    /// Lock TTL; use the same value as your programs, because a longer one lengthens quarantines
    #[arg(long, value_name = "TIME", value_parser = duration::parse, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// Print the report as JSON
    #[arg(long)]
    pub(crate) json: bool,
    /// Also test semaphores, read/write locks, elections, tickets and jobs
    #[arg(long)]
    pub(crate) all: bool,
    /// Write an SVG timeline of the holders and outages; requires --all
    #[arg(long, value_name = "FILE", requires = "all")]
    pub(crate) plot: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum FleetAction {
    Reset(Reset),
    Admit(Admit),
}

/// Change the list of Redis nodes
///
/// Stop all clients, and configure the new list. This command checks that no locks are held, waits
/// for the longest recorded TTL, copies job records and admits the new nodes. Fencing tokens keep
/// increasing. If the command fails or is interrupted, run it again.
///
/// Exits with status 75 if the nodes are still in use.
#[derive(Args, Debug)]
pub(crate) struct Reset {
    /// Comma-separated URLs of the old nodes; needed if any are removed or renamed
    #[arg(long, value_name = "URL,…")]
    pub(crate) from: Option<String>,
    /// Config file of the old nodes, if they need other settings
    #[arg(long, value_name = "FILE", conflicts_with = "from")]
    pub(crate) from_config: Option<PathBuf>,
    /// Confirm that all clients and all unreachable old nodes are stopped
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// End a long quarantine on Redis or PostgreSQL, and clear the long TTL that the servers have recorded
///
/// Make sure that no client holds a lock with a long TTL, or that lock can get a second holder.
/// This command waits for --ttl, then admits the nodes. Clients may stay connected and hold other
/// locks. Fencing tokens keep increasing. If the command fails or is interrupted, run it again.
///
/// Exits with status 75 if it detects a lock with a longer TTL.
#[derive(Args, Debug)]
pub(crate) struct Admit {
    /// Longest TTL of any lock that may still be held; values below 10s count as 10s
    #[arg(long, value_name = "TIME", value_parser = duration::parse_positive, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// Confirm that no client holds a lock with a longer TTL
    #[arg(short, long)]
    pub(crate) yes: bool,
}
