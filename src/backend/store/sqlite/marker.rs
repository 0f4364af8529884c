//! The *marker*: the row that identifies the table and its file, and dates a quarantine.
//!
//! Its version is random and negative. Each write requires the version that its client knows, so a
//! client detects a loss even if another process has already created the table again. The marker's
//! name sorts after every key and it never expires, so it is neither listed nor swept.

use sqlx::FromRow;

use super::{error::classify, file::Turn};
use crate::backend::store::error::{Result, StoreError};

/// Finds the marker in the index of names, and then in the table, as a write does.
const READ: &str = "
    SELECT indexed_row.version, table_row.data NOT NULL, coalesce(table_row.data, x''), coalesce(table_row.ttl_ms, 0)
    FROM quorumlock_entries indexed_row LEFT JOIN quorumlock_entries table_row USING (version)
    WHERE indexed_row.name = x'ff00'";
/// Entries without a marker predate it, because writes require one. Their table has lost nothing.
const CREATE: &str = "
    INSERT OR IGNORE INTO quorumlock_entries (version, name, data, ttl_ms, expires_ms)
    SELECT -1 - abs(random() >> 1), x'ff00', ?,
        iif(EXISTS (SELECT 1 FROM quorumlock_entries WHERE name < x'ff'), 0, ?), 1 << 62";
const REPLACE: &str = "
    UPDATE quorumlock_entries SET data = ?, ttl_ms = ? WHERE version = ? AND data = ? AND ttl_ms = ?";
const CORRUPT: &str = "the file is corrupt, as after a truncation under running clients; stop all clients, and delete it";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Marker {
    pub(super) version: i64,
    is_in_table: bool,
    /// The ID of the file that the marker belongs to, as text. Empty if no client has recorded one.
    file: Vec<u8>,
    /// The Unix time at which a quarantine began, or zero once it has ended.
    pub(super) quarantined_ms: i64,
}

impl Marker {
    pub(super) async fn read(turn: &mut Turn<'_>) -> Result<Option<Self>> {
        let rows = classify(turn.fetch(|| READ).await)?;
        let Some(row) = rows.first() else { return Ok(None) };
        let (version, is_in_table, file, quarantined_ms) = classify(FromRow::from_row(row))?;
        Ok(Some(Self { version, is_in_table, file, quarantined_ms }))
    }

    /// Creates the marker unless another client has, and returns it.
    pub(super) async fn create(
        turn: &mut Turn<'_>,
        file: Option<u64>,
        quarantined_ms: i64,
    ) -> Result<Self> {
        let file = file.map_or_default(encode);
        classify(turn.fetch(|| sqlx::query(CREATE).bind(&file).bind(quarantined_ms)).await)?;
        classify(Self::read(turn).await?.ok_or(sqlx::Error::RowNotFound))
    }

    /// Stores `new`, unless another client has changed the marker since it was read.
    pub(super) async fn replace_with(&self, turn: &mut Turn<'_>, new: &Self) -> Result<()> {
        let query = || {
            let update = sqlx::query(REPLACE).bind(&new.file).bind(new.quarantined_ms);
            update.bind(self.version).bind(&self.file).bind(self.quarantined_ms)
        };
        classify(turn.fetch(query).await).map(drop)
    }

    /// Returns the marker as it must be in `file`. A copy of another file lacks that file's later
    /// locks, so it starts a quarantine at `date_ms`.
    pub(super) fn in_file(&self, file: u64, date_ms: i64) -> Self {
        let file = encode(file);
        let is_copy = !self.file.is_empty() && self.file != file;
        let quarantined_ms = if is_copy { date_ms } else { self.quarantined_ms };
        Self { file, quarantined_ms, ..*self }
    }

    /// Fails if the table has another marker, because every lock would then appear held.
    pub(super) fn verify(&self) -> Result<()> {
        if self.is_in_table { Ok(()) } else { Err(StoreError::rejected(CORRUPT)) }
    }
}

fn encode(file: u64) -> Vec<u8> {
    file.to_string().into_bytes()
}
