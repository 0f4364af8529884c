//! Determines whether commits can complete, and whether a failover could lose them.
//!
//! A role without `pg_read_all_stats` sees only the names of replication clients, and the waits of its own backends.
//! Some services confirm commits through a client that `pg_stat_replication` omits, so only waits decide the state.

use std::{convert::identity, iter::Peekable, time::Duration};

use tokio::time::sleep;
use tokio_postgres::SimpleQueryRow;

use super::{
    abandoned::IS_LABELLED,
    connection::text,
    pool::{Call, Pool, REQUEST_TIMEOUT},
    sql::from_hex,
};
use crate::types::{Diagnosis, NodeFailure, millis};

/// The default names of clients that stream the log but cannot be promoted.
const ARCHIVERS: [&str; 2] = ["pg_receivewal", "barman_receive_wal"];
/// The default names of clients that never confirm a commit.
const BACKUPS: [&str; 2] = ["pg_basebackup", "barman_streaming_backup"];
const ADVICE: &str = "restore the standby, or change synchronous_standby_names";
/// A commit counts as stalled this long before its request would time out.
const STALL_MARGIN: Duration = Duration::from_secs(1);
/// Bridges the time until the transaction that replaces a terminated one is old enough to be noticed.
const STALL_MEMORY: Duration = Duration::from_secs(6);

pub(super) struct Replication {
    required: Requirement,
    clients: Vec<Client>,
    /// Whether a commit has recently waited for seconds.
    is_stalled: bool,
}

/// A row of `pg_stat_replication`.
struct Client {
    name: String,
    can_confirm: bool,
    /// Whether it is a physical standby, as far as the role can see.
    is_standby: bool,
}

/// The parsed value of `synchronous_standby_names`.
#[derive(Debug, PartialEq)]
struct Requirement {
    count: usize,
    names: Vec<String>,
}

/// Fails with `NotAdmitted` if commits are known to wait for a standby.
pub(super) async fn check(pool: &Pool) -> Result<(), NodeFailure> {
    match Replication::read(pool).await {
        Ok(state) => match state.obstacle() {
            Some(why) => Err(NodeFailure::NotAdmitted { why }),
            None => Ok(()),
        },
        // Locks do not depend on access to the statistics views.
        Err(NodeFailure::Unfit { .. } | NodeFailure::Rejected { .. }) => Ok(()),
        Err(failure) => Err(failure),
    }
}

/// Resolves with the reason once commits are known to wait for a standby. Checks after each `interval`.
///
/// It uses a general connection, because a waiting renewal blocks the probes for up to half its validity.
pub(super) async fn stall(pool: &Pool, interval: Duration) -> String {
    loop {
        sleep(interval).await;
        match Replication::read_with(pool, identity).await.map(|state| state.obstacle()) {
            Ok(Some(why)) => return why,
            // A waiting grant can block this connection too.
            Err(NodeFailure::Timeout { .. }) if has_terminated(pool) => return stalled(""),
            _ => {}
        }
    }
}

fn has_terminated(pool: &Pool) -> bool {
    pool.terminations.latest().is_some_and(|at| at.elapsed() < STALL_MEMORY)
}

fn stalled(detail: &str) -> String {
    format!("commits wait for a synchronous standby that does not confirm them{detail}: {ADVICE}")
}

impl Replication {
    pub(super) async fn read(pool: &Pool) -> Result<Self, NodeFailure> {
        Self::read_with(pool, Call::reserved).await
    }

    /// Reads which standbys a commit requires, which replication clients are connected, and whether commits
    /// are stalled. `route` assigns the query to one of the pool's connections.
    async fn read_with(pool: &Pool, route: fn(Call) -> Call) -> Result<Self, NodeFailure> {
        let limit = pool.connector.node_timeout.max(REQUEST_TIMEOUT);
        let stall_ms = millis(limit.saturating_sub(STALL_MARGIN));

        // The query returns one row per replication client, or a single row if there is none. Its columns:
        // 0:    `synchronous_standby_names`, in hex.
        // 1:    Whether a commit has waited `stall_ms` for a standby. Only this library's labelled queries
        //       count, because they are so short that their age approximates the wait.
        // 2, 3: The client's process ID and name.
        // 4:    Whether it can confirm commits. This is assumed if `state` is hidden from the role (NULL).
        // 5:    Whether it is a physical standby: it replays the log, as far as the role can see, and is
        //       not connected to a database. Only logical replication connects to one.
        let sql = format!(
            "SELECT encode(convert_to(names, 'UTF8'), 'hex'),
                names <> '' AND EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'
                    AND now() - query_start > {stall_ms} * interval '1 ms' AND {IS_LABELLED}),
                r.pid, r.application_name,
                r.state IS NULL OR r.state IN ('streaming', 'stopping') AND r.flush_lsn IS NOT NULL,
                (r.state IS NULL OR r.replay_lsn IS NOT NULL)
                    AND EXISTS (SELECT FROM pg_stat_activity a WHERE a.pid = r.pid AND a.datid IS NULL)
            FROM current_setting('synchronous_standby_names') names LEFT JOIN pg_stat_replication r ON true"
        );
        let rows = pool.call(route(Call::new(sql).optional())).await?.rows;

        // Columns 0 and 1 are the same in every row. A wait that this client has recently terminated no
        // longer appears there, but also counts as a stall.
        let first = |column| rows.first().map_or_default(|row| text(row, column));
        Ok(Self {
            required: Requirement::parse(&from_hex(first(0))),
            clients: rows.iter().filter_map(Client::parse).collect(),
            is_stalled: first(1) == "t" || has_terminated(pool),
        })
    }

    /// Returns the reason that commits cannot complete, if any.
    fn obstacle(&self) -> Option<String> {
        (self.is_stalled && self.required.count > 0)
            .then(|| stalled(&self.missing().unwrap_or_default()))
    }

    /// Returns the counts in parentheses if fewer standbys are visible than commits need.
    fn missing(&self) -> Option<String> {
        let Self { required, clients, .. } = self;
        let connected =
            clients.iter().filter(|client| client.can_confirm && required.lists(client)).count();
        (connected < required.count)
            .then(|| format!(" ({connected} of {} connected)", required.count))
    }

    /// Returns a warning if fewer standbys are visible than commits need.
    fn shortage(&self) -> Option<String> {
        self.missing().map(|counts| {
            format!(
                "pg_stat_replication suggests a missing synchronous standby{counts}: if acquisitions time out, {ADVICE}"
            )
        })
    }

    pub(super) fn add_findings(&self, diagnosis: &mut Diagnosis, trusts_durability: bool) {
        diagnosis.problems.extend(self.obstacle());
        diagnosis.warnings.extend(self.shortage());

        let (listed, unlisted): (Vec<&Client>, Vec<&Client>) = self
            .clients
            .iter()
            .filter(|client| client.is_standby)
            .partition(|client| self.required.lists(client));
        if !trusts_durability || unlisted.is_empty() {
            return;
        }

        let names: Vec<&str> = unlisted.iter().map(|client| &*client.name).collect();
        let finding =
            format!("trust_durability is set, but replication to {names:?} is asynchronous");
        if listed.is_empty() {
            diagnosis.problems.push(format!("{finding}: turn it off in quorumlock.settings"));
        } else {
            diagnosis.warnings.push(format!("{finding}: never promote those standbys"));
        }
    }
}

impl Client {
    /// Returns `None` for the only row of a server without replication clients.
    fn parse(row: &SimpleQueryRow) -> Option<Self> {
        let pid = text(row, 2);
        if pid.is_empty() {
            return None;
        }

        let name = text(row, 3);
        let is_backup = BACKUPS.contains(&name);
        Some(Self {
            name: name.to_owned(),
            can_confirm: text(row, 4) == "t" && !is_backup,
            is_standby: text(row, 5) == "t" && !is_backup && !ARCHIVERS.contains(&name),
        })
    }
}

impl Requirement {
    /// Parses `synchronous_standby_names`, which has the form `a, b` or `[FIRST | ANY] 2 (a, "b")`. The
    /// server has validated the syntax.
    ///
    /// Returns the names of the standbys, and how many of them must confirm a commit.
    fn parse(setting: &str) -> Self {
        let mut count = None;
        // The complete words so far. At the end, only the names of the standbys remain.
        let mut words = Vec::<String>::new();
        let mut word = String::new();

        // The appended space ends the last word.
        let mut chars = setting.chars().chain([' ']).peekable();
        while let Some(next) = chars.next() {
            let is_separator = next.is_ascii_whitespace() || "(),".contains(next);
            if next == '"' {
                read_quoted(&mut chars, &mut word);
            } else if !is_separator {
                word.push(next);
            } else if !word.is_empty() {
                // A separator completes the current word.
                words.push(std::mem::take(&mut word));
            }

            if next == '(' {
                // The words before the parenthesis are an optional `FIRST` or `ANY`, and then the count.
                count = words.last().and_then(|number| number.parse().ok());
                words.clear();
            }
        }

        // A list without a count requires one standby, and an empty setting requires none.
        let default_count = usize::from(!words.is_empty());
        Self { count: count.unwrap_or(default_count), names: words }
    }

    fn lists(&self, client: &Client) -> bool {
        self.names.iter().any(|name| name == "*" || name.eq_ignore_ascii_case(&client.name))
    }
}

/// Appends the text up to the closing quote to `word`. A doubled quote is a literal one.
fn read_quoted(chars: &mut Peekable<impl Iterator<Item = char>>, word: &mut String) {
    while let Some(next) = chars.next() {
        if next == '"' && chars.next_if_eq(&'"').is_none() {
            return;
        }
        word.push(next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_syntax_of_synchronous_standby_names_is_parsed() {
        for (setting, count, names) in [
            ("", 0, &[][..]),
            ("*", 1, &["*"]),
            ("a,b , 3", 1, &["a", "b", "3"]),
            ("2(a,b)", 2, &["a", "b"]),
            ("FIRST 1 (a)", 1, &["a"]),
            (r#"any 2 ("a-1", "b (""x""), c")"#, 2, &["a-1", r#"b ("x"), c"#]),
        ] {
            let parsed = Requirement::parse(setting);
            assert_eq!(parsed.count, count, "{setting}");
            assert_eq!(parsed.names, names, "{setting}");
        }
    }

    #[test]
    fn findings_depend_on_which_clients_are_listed() {
        // The clients are the standbys `a` and `b`, and an archiver.
        for (setting, is_stalled, problems, warnings) in [
            ("", true, &["asynchronous"][..], 0),
            ("archiver", false, &["asynchronous"], 0),
            ("A", false, &[], 1),
            ("ANY 3 (*)", false, &[], 0),
            ("ANY 3 (a, b, c)", false, &[], 1),
            ("ANY 3 (a, b, c)", true, &["does not confirm"], 1),
            ("a, b", true, &["does not confirm"], 0),
        ] {
            let clients = ["a", "b", "archiver"].map(|name| Client {
                name: name.to_owned(),
                can_confirm: true,
                is_standby: name != "archiver",
            });
            let required = Requirement::parse(setting);
            let mut found = Diagnosis::default();
            Replication { required, clients: clients.into(), is_stalled }
                .add_findings(&mut found, true);
            assert_eq!(
                (found.problems.len(), found.warnings.len()),
                (problems.len(), warnings),
                "{setting}"
            );
            assert!(found.problems.iter().zip(problems).all(|(found, text)| found.contains(text)));
        }
    }
}
