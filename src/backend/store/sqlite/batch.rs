//! Combines concurrent writes into one statement, because each commit waits for the disk several times.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::LazyLock,
};

use sqlx::{Row, sqlite::SqliteRow};
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{
    error::{Cause, has, of_statement},
    file::{BUSY_LIMIT, Database, POOL_ROWS, PRIVATE_ROWS, Turn},
};
use crate::{
    backend::store::{
        entry::Entry,
        error::{Result, StoreError},
        row::{signed, ttl_ms, unsigned},
    },
    runtime::{Clock, Moment, Mutex},
    types::fencing_token::floor_at,
};

const FEW_WRITES: usize = 16;

// Unused slots cost time, and each size takes a place in the connection's statement cache.
static SMALL: LazyLock<Put> = LazyLock::new(|| Put::new(FEW_WRITES));
static MEDIUM: LazyLock<Put> = LazyLock::new(|| Put::new(POOL_ROWS));
static LARGE: LazyLock<Put> = LazyLock::new(|| Put::new(PRIVATE_ROWS));

/// The row ID is the version, and `sqlite_sequence` keeps the greatest one after its row is deleted.
const PUT: &str = "
    REPLACE INTO quorumlock_entries (version, name, holder, data, ttl_ms, expires_ms)
    SELECT slot + max(?, coalesce((SELECT seq FROM sqlite_sequence WHERE name = 'quorumlock_entries'), 0)),
        name, holder, data, ttl_ms, ttl_ms + ?
    FROM writes WHERE name NOT NULL AND (SELECT version FROM quorumlock_entries e WHERE e.name = writes.name) IS expected
        AND EXISTS (SELECT 1 FROM quorumlock_entries WHERE version = marker)
    RETURNING name, version";

/// [`PUT`] with a number of slots for its `writes`.
struct Put {
    slots: usize,
    text: String,
}

impl Put {
    fn new(slots: usize) -> Self {
        let rows: Vec<_> = (1..=slots).map(|slot| format!("({slot},?,?,?,?,?,?)")).collect();
        let columns = "slot, name, holder, data, ttl_ms, expected, marker";
        let text = format!("WITH writes ({columns}) AS (VALUES {}) {PUT}", rows.join(", "));
        Self { slots, text }
    }

    fn smallest_for(writes: usize) -> &'static Self {
        if writes <= FEW_WRITES {
            &SMALL
        } else if writes <= POOL_ROWS {
            &MEDIUM
        } else {
            &LARGE
        }
    }
}

struct Write {
    key: String,
    expected: Option<u64>,
    entry: Entry,
    marker: i64,
    requested: Moment,
    reply: oneshot::Sender<Result<Option<u64>>>,
}

#[derive(Default)]
pub(super) struct Batches(Mutex<Vec<Write>>);

impl Batches {
    /// Writes an entry at the `expected` version. Returns the new version, or `None` on a conflict.
    /// `marker` is the random ID of the table, so the write also conflicts if that has been replaced.
    ///
    /// The write is queued first. The caller that next gets the *turn*, the mutex that orders this
    /// client's statements, sends the queued writes of all callers.
    pub(super) async fn put(
        &self,
        database: &Database,
        key: &str,
        expected: Option<u64>,
        entry: &Entry,
        marker: i64,
    ) -> Result<Option<u64>> {
        let (reply, mut receiver) = oneshot::channel();
        let key = key.to_owned();
        let entry = entry.clone();
        // The limit on waiting for a database that another connection has locked counts from here.
        let requested = Clock::System.now();
        self.0.lock().push(Write { key, expected, entry, marker, requested, reply });

        // Another caller may send the write before this one gets its turn. If that caller is
        // cancelled while sending, the channel closes without a reply.
        let interrupted = || Err(StoreError::unavailable("the write was interrupted"));
        let mut turn = tokio::select! {
            biased;
            reply = &mut receiver => return reply.unwrap_or_else(|_| interrupted()),
            turn = database.turn() => turn,
        };

        // Send batches, oldest first, until one has answered this write.
        loop {
            match receiver.try_recv() {
                Ok(reply) => return reply,
                Err(TryRecvError::Closed) => return interrupted(),
                Err(TryRecvError::Empty) => {}
            }

            self.send_batch(&mut turn, database.max_rows(), requested).await;
        }
    }

    /// Sends up to `max_rows` queued writes in one statement, and replies to their callers.
    /// `requested` is when the caller that holds the turn queued its own write.
    async fn send_batch(&self, turn: &mut Turn<'_>, max_rows: usize, requested: Moment) {
        let mut writes = self.take(max_rows);
        // The wait for a locked database is timed for the oldest write in the batch.
        turn.requested = writes.first().map_or(requested, |oldest| oldest.requested);

        let rows = turn.fetch(|| statement(&writes)).await;
        if rows.is_ok() {
            turn.note_write();
        } else if has(&rows, Cause::Busy) {
            // Only the writes that have waited for `BUSY_LIMIT` fail. The others are retried.
            self.requeue_recent(&mut writes);
        }
        answer(writes, rows);
    }

    /// Gives the writes that have not yet waited for the full time another try.
    fn requeue_recent(&self, writes: &mut Vec<Write>) {
        let now = Clock::System.now();
        let expired = writes.partition_point(|write| now.since(write.requested) >= BUSY_LIMIT);
        let mut queued = self.0.lock();
        queued.extend(writes.drain(expired..));
        queued.sort_by_key(|write| write.requested);
    }

    /// Takes the oldest writes. Their keys differ, because the statement compares all versions first.
    fn take(&self, max_writes: usize) -> Vec<Write> {
        let mut queued = self.0.lock();
        let mut taken = Vec::new();
        let mut keys = BTreeSet::new();
        for write in mem::take(&mut *queued).into_iter().filter(|write| !write.reply.is_closed()) {
            let is_taken = taken.len() < max_writes && keys.insert(write.key.clone());
            if is_taken { taken.push(write) } else { queued.push(write) }
        }
        taken
    }
}

/// Replies to each write with its new version. A write without a row has conflicted.
fn answer(writes: Vec<Write>, rows: sqlx::Result<Vec<SqliteRow>>) {
    let versions = rows.and_then(|rows| new_versions(&rows));
    for Write { key, reply, .. } in writes {
        let result = match &versions {
            Ok(versions) => Ok(versions.get(key.as_bytes()).copied().map(unsigned)),
            Err(error) => Err(of_statement(error)),
        };
        reply.send(result).ok();
    }
}

/// Decodes the names and versions that [`PUT`] returns.
fn new_versions(rows: &[SqliteRow]) -> sqlx::Result<BTreeMap<Vec<u8>, i64>> {
    rows.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?))).collect()
}

/// Binds the writes to [`PUT`], and nulls to its unused slots.
fn statement(writes: &[Write]) -> impl sqlx::Execute<'_, sqlx::Sqlite> {
    let put = Put::smallest_for(writes.len());
    let mut query = sqlx::query(put.text.as_str());
    for write in (0..put.slots).map(|slot| writes.get(slot)) {
        query = query
            .bind(write.map(|write| write.key.as_bytes()))
            .bind(write.and_then(|write| write.entry.holder.as_ref()).map(String::as_bytes))
            .bind(write.map(|write| write.entry.data.as_bytes()))
            .bind(write.map(|write| ttl_ms(write.entry.ttl)))
            .bind(write.and_then(|write| write.expected).map(signed))
            .bind(write.map(|write| write.marker));
    }
    let now = Clock::System.unix_ms();
    // The time is rounded up, so that the age is a lower bound.
    query.bind(signed(floor_at(now))).bind(signed(now.saturating_add(1)))
}
