//! The arguments of the subcommands that test or change a deployment.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, value_parser};

use crate::duration;

/// Test the servers while you restart them or trigger a failover
///
/// Independent clients contend for scratch locks and check that holders never overlap and that
/// fencing tokens increase. One client is replaced every 2 s while the others stay connected, which
/// reveals a failover that leaves two writable masters. This command injects no faults. Let it run
/// for three TTLs after your last one. Ctrl-C ends the test early.
///
/// Exits with status 1 if a check fails. The result is inconclusive, with status 69, if no lock was
/// granted, a lock was lost without an observed fault, two masters were briefly writable, or the
/// test ends during an outage of more than 1 s. Other losses and outages are only reported.
///
/// Each change of a node's state is printed as it happens. The report lists these changes,
/// overlapping holders, tokens out of order, lost locks, the longest outage of a connected client,
/// and uncontended latency. Scratch names start with "quorumlock:verify-".
///
/// JSON fields: result, inconclusive_because, duration_ms, grants, lost_locks, longest_outage_ms,
/// unavailable_at_end_ms, events with at_ms, node, state and description, and violations with rule,
/// at_ms, lock and description. Without --all, there are also overlaps, token_order_violations, and
/// latency_ms with p50, p90, p99 and max.
#[derive(Args, Debug)]
pub(crate) struct Verify {
    /// Length of the test, at most 1d, or 1h with --all; the default suits a rolling restart of three nodes
    #[arg(long, value_name = "TIME", value_parser = duration::parse, default_value = "3m")]
    pub(crate) duration: Duration,
    /// Number of clients; each makes at most 20 acquisitions per second
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u8).range(2..=32), default_value_t = 4)]
    pub(crate) clients: u8,
    /// Lock TTL; use the same value as your programs [default: 10s, or max_ttl if shorter]
    #[arg(id = "ttl", long, value_name = "TIME", value_parser = duration::parse)]
    pub(crate) requested_ttl: Option<Duration>,
    /// Set once the config file has been read.
    #[arg(skip)]
    pub(crate) ttl: Duration,
    /// Print the report as JSON
    #[arg(long)]
    pub(crate) json: bool,
    /// Also test semaphores, readers, elections, tickets and jobs
    ///
    /// By default, the clients hold about 35 locks, including sets of locks, and acquire 10 to 20
    /// per second. The history is kept in memory and checked at the end. SIGINT, SIGTERM or SIGHUP
    /// ends the test early. A further SIGINT or SIGTERM skips the cleanup and the report.
    ///
    /// Except on Redis, --clients is limited to 4, which can open about 70 connections to MySQL. An
    /// etcd database grows by about 50 MB per hour until it is compacted.
    ///
    /// Only violations fail the test: two holders, too many permits, a reader beside a writer, a
    /// token out of order, a ticket that resumed twice, or a client that misreported its state.
    /// The exit status is 64 if a call failed with a permanent error, and 69 if no feature was
    /// tested. "untested" lists the features that never succeeded, for example in a short test.
    ///
    /// The following incidents are tolerated if an observed fault explains them, and otherwise make
    /// the test inconclusive. "repeated jobs", "repeated triggers" and "runs while paused" are runs
    /// that a stored record would have prevented; make your jobs idempotent if your faults cause
    /// these. "tickets ended early" ended before they were resumed or had expired, and "revived
    /// tickets" blocked their lock again after they had ended. "leaderless periods" lasted for more
    /// than four TTLs.
    ///
    /// Afterwards, the command removes its locks, tickets, jobs and completion records, and prints
    /// a notice if a server did not confirm that. The documented ACL permissions suffice. Token
    /// counters expire after 5 s, and a store's released entries after a minute. Three small
    /// records of each of its two jobs remain, which no command lists.
    ///
    /// Additional JSON fields: tolerated, which counts the incidents, untested, and an excerpt of
    /// the history for the first 20 violations.
    #[arg(long)]
    pub(crate) all: bool,
    /// Write an SVG timeline of the holders, outages and node states; requires --all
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
///
/// That includes a lock that is requested during the wait, however briefly; running clients then
/// keep working. The command needs the +scan ACL permission. If a majority of the old nodes is
/// unreachable or empty, it waits for at least 60 s, jobs may run again, and the order of tokens
/// depends on the clocks. Afterwards, clients refuse the removed nodes with an error that names the
/// new nodes, but not their URLs.
///
/// Exits with status 64, before it writes anything, if an old fleet could stay in use beside the
/// new one. First check --from, its database numbers and key_prefix. If the old nodes have lost
/// their data, stop them, or run one client with the old list first. Servers that were never used
/// need no reset. To undo an interrupted reset, swap the two lists.
///
/// A removed node returns only if --from lists a reachable node of the fleet that replaced it, or
/// of a later one. If that fleet is down or has lost its data, stop its clients and its empty
/// servers, delete quorumlock:marker on each removed node, and repeat the reset.
#[derive(Args, Debug)]
pub(crate) struct Reset {
    /// Comma-separated URLs of the old nodes; needed to remove or rename nodes, or to add a removed one
    #[arg(long, value_name = "URL,…")]
    pub(crate) from: Option<String>,
    /// Config file of the old nodes, if they need other settings
    #[arg(long, value_name = "FILE", conflicts_with = "from")]
    pub(crate) from_config: Option<PathBuf>,
    /// Confirm that all clients and all unreachable old masters are stopped
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// End a long quarantine on Redis, PostgreSQL or MySQL, and clear the long TTL that the servers have recorded
///
/// Make sure that no client holds a lock with a long TTL, or that lock can get a second holder.
/// This command waits for up to --ttl, then admits the nodes. Clients may stay connected and hold other
/// locks. Fencing tokens keep increasing. If the command fails or is interrupted, run it again.
/// It never raises the recorded TTL to --ttl, so a shorter quarantine still ends on time.
///
/// Exits with status 75 if it detects a lock with a longer TTL. A MySQL server must be quarantined;
/// otherwise, the status is 64.
///
/// It detects such a lock if a node stores it or a connected client reports it. A lost lock counts
/// until its last validity ends or its guard is dropped. The check of Redis nodes needs the +scan
/// ACL permission, and is skipped without it. If the nodes have lost the key, the command cannot
/// detect a holder that is cut off. It never detects the locks of other libraries.
///
/// On Redis, a quorum must be reachable, and the command waits for all of --ttl. Afterwards, run
/// BGSAVE on servers that persist only snapshots, because the next snapshot can be an hour away.
/// Repeat the command if a server loads an older snapshot, if an unreachable node returns with its
/// data, or if the nodes lose their data within 5 s, before every client has inspected them.
///
/// On PostgreSQL and MySQL, the command checks the stored locks of all key prefixes, but cannot
/// detect a lock that the server has lost. It waits only for the rest of the shortened quarantine,
/// and exits with status 69 if a client with a longer max_ttl restores that quarantine. On
/// PostgreSQL, connect as the owner of the schema.
#[derive(Args, Debug)]
pub(crate) struct Admit {
    /// Longest TTL of any lock that may still be held; values below 10s count as 10s
    #[arg(long, value_name = "TIME", value_parser = duration::parse_positive, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// Confirm that no client holds a lock with a longer TTL
    #[arg(short, long)]
    pub(crate) yes: bool,
}
