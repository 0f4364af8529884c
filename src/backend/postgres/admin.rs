//! Inspects and repairs locks and completion records, and checks the server's configuration.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::sleep;
use tokio_postgres::SimpleQueryRow;

use super::{
    connection::{Rows, text},
    monitor::UNIX_MS,
    pool::{Call, queue_index},
    replication::Replication,
    schema::{self, Revision},
    session::Session,
    sql::{Bytea, DURABLE, from_hex},
};
use crate::{
    backend::interface::RecordKind,
    types::{
        Answer, Diagnosis, Holder, NodeFailure, OptionsError, Outcome, OwnerId, REVOKED, Record,
        holder::age_of, millis, record::superseded,
    },
};

const SILENT_SERVER: &str = "check the server and its address; behind a pooler such as PgBouncer, \
    the pool may be full, so set pool_mode=transaction or enlarge it";
const PAGE_SIZE: usize = 1_000;
/// The owner of a lock's row while readers have it.
const READERS: &str = "00000000000000000000000000000000";
const HOLDER_COLUMNS: &str = "owner, encode(identity, 'hex'), remaining_ms, waiters";
/// Identifies the transactions that delay cleanup, but whose start is hidden because they belong to another role.
const HIDDEN_TRANSACTIONS: &str = "
    SELECT DISTINCT virtualtransaction FROM pg_stat_activity a JOIN pg_locks USING (pid)
    WHERE backend_type IS NULL AND usesysid IS NOT NULL
        AND (backend_xid IS NOT NULL OR backend_xmin IS NOT NULL AND datname = current_database())
        AND pid NOT IN (SELECT pid FROM pg_stat_replication UNION SELECT pid FROM pg_stat_progress_vacuum)";
/// How long a hidden transaction must stay open to be reported.
const OBSERVATION: Duration = Duration::from_secs(2);

/// A lock whose holders are to be read, and where to store them.
struct HolderLookup<'a> {
    lock: Bytea,
    holders: &'a mut Vec<Holder>,
}

impl Session {
    /// An `inspect_only` client does not install the schema, so a missing schema counts as empty.
    pub(super) async fn rows(&self, call: Call) -> Result<Rows, NodeFailure> {
        self.check_schema().await?;
        match self.pool.call(call).await {
            Err(NodeFailure::Unfit { .. })
                if self.inspect_only && !schema::is_installed(&self.pool).await? =>
            {
                Ok(Vec::new())
            }
            result => Ok(result?.rows),
        }
    }

    pub(super) async fn holder(&self, name: &str) -> Result<Option<Holder>, NodeFailure> {
        let lock = self.key(RecordKind::Lock, name);
        let sql = format!("SELECT {HOLDER_COLUMNS} FROM quorumlock.holders WHERE name = {lock}");
        let rows = self.rows(Call::for_lock(&lock, sql)).await?;
        let mut holders = rows.iter().map(|row| parse_holder(row, self.now_ms())).collect();
        self.fill_readers(&mut [HolderLookup { lock, holders: &mut holders }]).await?;
        Ok(holders.into_iter().next())
    }

    /// Returns the holders of each lock, in the order of `names`.
    ///
    /// The pool sends the calls for one lock through one queue. The reads are grouped by that
    /// queue, so that they run after the client's pending releases of those locks.
    pub(super) async fn holders(&self, names: &[String]) -> Result<Vec<Vec<Holder>>, NodeFailure> {
        // Pair each lock with its entry in the result, which `fill_holders` writes to.
        let mut holders = vec![Vec::new(); names.len()];
        let mut by_queue = BTreeMap::<u64, Vec<HolderLookup<'_>>>::new();
        for (name, holders) in names.iter().zip(&mut holders) {
            let lock = self.key(RecordKind::Lock, name);
            let queue = queue_index(&lock);
            by_queue.entry(queue).or_default().push(HolderLookup { lock, holders });
        }

        for lookups in by_queue.values_mut() {
            for page in lookups.chunks_mut(PAGE_SIZE) {
                self.fill_holders(page).await?;
                self.fill_readers(page).await?;
            }
        }
        Ok(holders)
    }

    /// Reads the holders of the locks in `page` with one query, and stores them in its entries. The
    /// entry of a free lock is left unchanged. All the locks must use the same queue of the pool.
    async fn fill_holders(&self, page: &mut [HolderLookup<'_>]) -> Result<(), NodeFailure> {
        let Some(first) = page.first() else { return Ok(()) };
        let locks: Vec<String> = page.iter().map(|lookup| lookup.lock.to_string()).collect();
        let sql = format!(
            "SELECT {HOLDER_COLUMNS}, number - 1 FROM unnest(ARRAY[{}]) WITH ORDINALITY page (name, number)
                JOIN quorumlock.holders USING (name)",
            locks.join(",")
        );

        // `after` selects the first lock's queue, which the whole page shares.
        for row in self.rows(Call::new(sql).after(&first.lock)).await? {
            // The column after the four `HOLDER_COLUMNS` is the lock's index in the page.
            let Ok(index) = text(&row, 4).parse::<usize>() else { continue };
            if let Some(lookup) = page.get_mut(index) {
                lookup.holders.push(parse_holder(&row, self.now_ms()));
            }
        }
        Ok(())
    }

    /// Replaces each holder in `page` that stands for readers with those readers, oldest first.
    async fn fill_readers(&self, page: &mut [HolderLookup<'_>]) -> Result<(), NodeFailure> {
        let mut shared = Vec::new();
        for lookup in page {
            if let Some(placeholder) = lookup.holders.pop_if(|holder| holder.owner == READERS) {
                shared.push((lookup, placeholder.waiters));
            }
        }
        if shared.is_empty() {
            return Ok(());
        }

        let locks: Vec<String> = shared.iter().map(|(lookup, _)| lookup.lock.to_string()).collect();
        let sql = format!(
            "SELECT owner, encode(identity, 'hex'), quorumlock.ms_until(expires_at), NULL, number - 1
            FROM unnest(ARRAY[{}]) WITH ORDINALITY page (lock_name, number), quorumlock.readers(lock_name) ORDER BY owner",
            locks.join(",")
        );
        for row in self.rows(Call::new(sql)).await? {
            let Ok(index) = text(&row, 4).parse::<usize>() else { continue };
            if let Some((lookup, waiters)) = shared.get_mut(index) {
                let reader = parse_holder(&row, self.now_ms());
                lookup.holders.push(Holder { waiters: *waiters, is_reader: true, ..reader });
            }
        }
        Ok(())
    }

    /// Returns the unexpired names of this kind that start with `prefix`. Reads them in pages.
    pub(super) async fn list(
        &self,
        kind: RecordKind,
        prefix: &str,
    ) -> Result<BTreeSet<String>, NodeFailure> {
        let table = if kind == RecordKind::Lock { "locks" } else { "records" };
        // A stored key is `directory`, which all keys of this kind share, followed by the name.
        // The query strips `directory`, and returns the name in hex.
        let directory = self.key(kind, "");
        let start = self.key(kind, prefix);

        let mut names = BTreeSet::new();
        loop {
            // Each page continues after the greatest name so far.
            let last_name = names.last().map_or_default(String::as_str);
            let after = self.key(kind, last_name);

            // UTF-8 never contains 0xff, so `BETWEEN` matches exactly the keys that begin with
            // `start`.
            let sql = format!(
                "SELECT encode(substr(name, length({directory}) + 1), 'hex') FROM quorumlock.{table}
                WHERE name > {after} AND name BETWEEN {start} AND {start} || decode('ff', 'hex') AND expires_at > now()
                ORDER BY name LIMIT {PAGE_SIZE}"
            );

            let page = self.rows(Call::new(sql)).await?;
            names.extend(page.iter().map(|row| from_hex(text(row, 0))));
            if page.len() < PAGE_SIZE {
                return Ok(names);
            }
        }
    }

    pub(super) async fn force_release(&self, name: &str, holder: &Holder) -> Outcome {
        // The holder may have been read from another backend.
        let Some(owner) = OwnerId::parse(&holder.owner) else { return Ok(Answer::Missing) };
        let lock = self.key(RecordKind::Lock, name);
        let function = if holder.is_reader() { "release_shared" } else { "release" };
        let sql = format!("SELECT quorumlock.{function}({lock}, '{owner}'), {DURABLE}");
        let rows = self.rows(Call::for_lock(&lock, sql)).await?;
        let was_held = rows.iter().any(|row| text(row, 0).starts_with("released"));
        Ok(if was_held { Answer::Done } else { Answer::Missing })
    }

    /// Changes only the owner. Like every other write, it takes the name's mutex before the row.
    pub(super) async fn revoke(&self, name: &str, holder: &Holder) -> Outcome {
        let Some(owner) = OwnerId::parse(&holder.owner) else { return Ok(Answer::Missing) };
        let revoked = holder.revoked_owner();
        let lock = self.key(RecordKind::Lock, name);
        // This is `reader_name`, which revision 3 lacks. A writer may have become a reader since it was read.
        let reader = format!("decode('ff', 'hex') || {lock} || decode('ff{owner}', 'hex')");
        let sql = format!(
            "UPDATE quorumlock.locks SET owner = '{revoked}', identity = '{REVOKED}'
            FROM pg_advisory_xact_lock(quorumlock.mutex({lock}))
            WHERE name IN ({lock}, {reader}) AND owner IN ('{owner}', '{revoked}') AND expires_at > clock_timestamp()
            RETURNING {DURABLE}"
        );
        let rows = self.rows(Call::for_lock(&lock, sql)).await?;
        Ok(if rows.is_empty() { Answer::Missing } else { Answer::Done })
    }

    pub(super) async fn completion_ttl(&self, key: &str) -> Result<Option<Duration>, NodeFailure> {
        let key = self.key(RecordKind::Completion, key);
        let sql = format!(
            "SELECT quorumlock.ms_until(expires_at) FROM quorumlock.records WHERE name = {key} AND expires_at > now()"
        );
        Ok(self.rows(Call::for_lock(&key, sql)).await?.first().map(|row| duration(row, 0)))
    }

    pub(super) async fn read_state(
        &self,
        kind: RecordKind,
        name: &str,
    ) -> Result<Option<Record>, NodeFailure> {
        let key = self.key(kind, name);
        let sql = format!(
            "SELECT encode(value, 'hex') FROM quorumlock.records WHERE name = {key} AND expires_at > now()"
        );
        let rows = self.rows(Call::for_lock(&key, sql)).await?;
        Ok(rows.first().map(|row| Record::parse(&from_hex(text(row, 0)), Duration::MAX)))
    }

    pub(super) async fn update_request(
        &self,
        kind: RecordKind,
        name: &str,
        record: &Record,
    ) -> Result<(), NodeFailure> {
        let key = self.key(kind, name);
        let value = Bytea(record.encode(&self.identity.0).into());
        let ttl_ms = millis(kind.state_ttl());
        let revision = record.revision;

        // Replaces a record only if it is equal, has expired or has an older revision, which is its fourth word.
        let sql = format!(
            "INSERT INTO quorumlock.records AS r VALUES ({key}, {value}, now() + {ttl_ms} * interval '1 ms')
            ON CONFLICT (name) DO UPDATE SET value = excluded.value, expires_at = excluded.expires_at
            WHERE r.value = excluded.value OR r.expires_at <= now()
                OR coalesce(substring(encode(r.value, 'escape') FROM '^[^ ]* [^ ]* [^ ]* ([0-9]+)'), '0')::numeric < {revision}
            RETURNING {DURABLE}"
        );
        let written = self.rows(Call::for_lock(&key, sql)).await?;
        if written.is_empty() { Err(superseded()) } else { Ok(()) }
    }

    pub(super) async fn delete_completion(&self, key: &str) -> Result<bool, NodeFailure> {
        let key = self.key(RecordKind::Completion, key);
        let sql = format!(
            "DELETE FROM quorumlock.records WHERE name = {key} RETURNING expires_at > now(), {DURABLE}"
        );
        Ok(self.rows(Call::new(sql)).await?.iter().any(|row| text(row, 0) == "t"))
    }

    pub(super) async fn diagnose(&self) -> Diagnosis {
        let address = self.pool.name.to_string();
        let sql = format!("SELECT {UNIX_MS} || ' ' || current_setting('server_version')");
        let server = match self.pool.call(Call::new(sql)).await {
            Ok(reply) => reply,
            Err(failure @ NodeFailure::Timeout { .. }) => {
                return Diagnosis::unreachable(address, &format!("{failure}; {SILENT_SERVER}"));
            }
            Err(failure) => return Diagnosis::unreachable(address, &failure),
        };

        let offset = |ms: u64| Duration::from_millis(ms.abs_diff(self.pool.clock.unix_ms()));
        let mut diagnosis = Diagnosis {
            address,
            master: self.pool.connector.chosen_address(),
            version: Some(server.word(1).to_owned()),
            clock_offset: server.number(0).ok().map(offset),
            ..Diagnosis::default()
        };

        if let Err(failure) = self.add_findings(&mut diagnosis).await {
            diagnosis.problems.push(failure.to_string());
        }
        diagnosis
    }

    /// Adds the problems and warnings about the server's configuration, the schema and current
    /// activity. After an error, the findings so far remain in `diagnosis`.
    async fn add_findings(&self, diagnosis: &mut Diagnosis) -> Result<(), NodeFailure> {
        let survey = schema::survey(&self.pool).await?;
        let is_installed = survey.revision.is_some();

        // `check_version` fails if the schema is unreadable or unsupported, and otherwise returns
        // whether the settings row exists. A missing schema has no such row.
        let version_check =
            if is_installed { schema::check_version(&self.pool).await } else { Ok(false) };
        let has_settings = version_check == Ok(true);
        let trusts_durability = if has_settings {
            let call = Call::new("SELECT trust_durability FROM quorumlock.settings");
            self.pool.call(call).await?.word(0) == "t"
        } else {
            false
        };

        // Each row is one finding about the configuration: its severity, and then its message.
        for row in self.pool.call(Call::new(include_str!("diagnose.sql"))).await?.rows {
            let findings = if text(&row, 0) == "problem" {
                &mut diagnosis.problems
            } else {
                &mut diagnosis.warnings
            };
            findings.push(text(&row, 1).to_owned());
        }
        diagnosis.problems.extend(survey.problem());
        if survey.revision == Some(Revision::WithoutReaders) {
            diagnosis.warnings.push(OptionsError::SchemaLacksReaders.to_string());
        }
        self.add_activity_findings(diagnosis, trusts_durability).await?;

        // Fail only now, so that a role that cannot read the schema still gets the findings above.
        version_check?;
        if is_installed { schema::check_privileges(&self.pool).await } else { Ok(()) }
    }

    /// Adds the findings about replication and open transactions. `trusts_durability` is the
    /// schema's `trust_durability` setting.
    ///
    /// The checks read the statistics views. If the role may not do so (`Unfit`), adds a warning
    /// instead of failing.
    async fn add_activity_findings(
        &self,
        diagnosis: &mut Diagnosis,
        trusts_durability: bool,
    ) -> Result<(), NodeFailure> {
        let checks = async {
            Replication::read(&self.pool).await?.add_findings(diagnosis, trusts_durability);
            let sql = format!(
                "WITH facts (trusts_durability) AS (SELECT {trusts_durability})\n{}",
                include_str!("activity.sql")
            );
            let rows = self.pool.call(Call::new(sql)).await?.rows;
            diagnosis.warnings.extend(rows.iter().map(|row| text(row, 0).to_owned()));

            if self.has_lasting_hidden_transaction().await? {
                diagnosis.warnings.push(
                    "a transaction of another role stayed open during this check, and slows locks down if it is long: \
                    see pg_stat_activity, or grant pg_read_all_stats so that its age can be checked".to_owned(),
                );
            }
            Ok(())
        };

        match checks.await {
            Err(NodeFailure::Unfit { reason }) => {
                diagnosis
                    .warnings
                    .push(format!("cannot check replication and open transactions: {reason}"));
                Ok(())
            }
            result => result,
        }
    }

    async fn has_lasting_hidden_transaction(&self) -> Result<bool, NodeFailure> {
        let before = self.pool.call(Call::new(HIDDEN_TRANSACTIONS)).await?.rows;
        if before.is_empty() {
            return Ok(false);
        }
        sleep(OBSERVATION).await;
        let after = self.pool.call(Call::new(HIDDEN_TRANSACTIONS)).await?.rows;
        Ok(after.iter().any(|new| before.iter().any(|old| text(old, 0) == text(new, 0))))
    }
}

fn parse_holder(row: &SimpleQueryRow, now_ms: u64) -> Holder {
    let owner = text(row, 0).replace('-', "");
    let requested_ago = OwnerId::parse(&owner).and_then(|owner| age_of(owner, now_ms));
    Holder {
        owner,
        identity: from_hex(text(row, 1)),
        remaining: duration(row, 2),
        waiters: text(row, 3).parse().ok(),
        requested_ago,
        is_reader: false,
    }
}

fn duration(row: &SimpleQueryRow, column: usize) -> Duration {
    Duration::from_millis(text(row, column).parse().unwrap_or_default())
}
