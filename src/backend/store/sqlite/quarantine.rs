//! Refuses locks after this client has seen the file or its table replaced.
//!
//! The table has one *marker*, a row with a random negative version. Each write of a lock requires the
//! marker that its client knows, so a client detects a loss even if another process has already created
//! the table again. The marker's name sorts after every key and it never expires, so clients that use
//! no marker neither list nor sweep it.
//!
//! SQLite validates its page cache by the file's counts of commits, pages and free pages. A connection
//! therefore misses a truncation if the new database has the same counts when it next reads, and its
//! next write corrupts the file. Young files would often match, so each gets a random size before its
//! marker. `PRAGMA shrink_memory` would rule out a match, but in the bundled SQLite it empties the
//! cache of every connection in the process.

use std::time::Duration;

use sqlx::Row;

use super::{error::classify, file::Database};
use crate::{
    backend::store::error::{Result, StoreError},
    runtime::{Clock, Moment, Mutex},
    types::DEFAULT_TTL,
};

const READ_MARKER: &str = "SELECT version FROM quorumlock_entries WHERE name = x'ff00'";
/// Adds up to 1 MiB of free pages, which later entries use.
const RANDOMIZE_SIZE: &str = "
    REPLACE INTO quorumlock_entries (version, name, data, ttl_ms, expires_ms)
    VALUES (0, x'ff01', zeroblob(random() & 0xfffff), 0, 0);
    DELETE FROM quorumlock_entries WHERE name = x'ff01'";
const CREATE_MARKER: &str = "
    INSERT OR IGNORE INTO quorumlock_entries (version, name, data, ttl_ms, expires_ms)
    VALUES (-1 - abs(random() >> 1), x'ff00', x'', 0, 1 << 62);
    SELECT version FROM quorumlock_entries WHERE name = x'ff00'";

#[derive(Default)]
pub(super) struct Quarantine(Mutex<State>);

#[derive(Default)]
struct State {
    marker: Option<i64>,
    /// When this client found another marker than before.
    emptied: Option<Moment>,
    longest_ttl: Duration,
    /// The latest loss that has started a quarantine.
    lost: Option<Moment>,
    /// The end of that quarantine. Later TTLs do not move it, because their locks were not lost.
    until: Moment,
}

impl Quarantine {
    /// Makes any future quarantine outlast a lock with this TTL.
    pub(super) fn cover(&self, ttl: Duration) {
        let mut state = self.0.lock();
        state.longest_ttl = state.longest_ttl.max(ttl);
    }

    /// Fails during a quarantine. Otherwise, returns the marker if one is known.
    pub(super) fn check(&self, database: &Database) -> Result<Option<i64>> {
        let replaced = database.replaced_at();
        let mut state = self.0.lock();

        // Each loss starts a quarantine only once.
        if let Some(lost) = state.emptied.max(replaced) {
            if Some(lost) > state.lost {
                state.lost = Some(lost);
                state.until = lost.plus(state.longest_ttl.max(DEFAULT_TTL));
            }
        }

        let left = state.until.since(Clock::System.now());
        if left.is_zero() { Ok(state.marker) } else { Err(StoreError::Quarantined(left)) }
    }

    /// Reads or creates the marker, and returns it. Fails during a quarantine, which a new marker starts.
    pub(super) async fn refresh(&self, database: &Database) -> Result<i64> {
        // The turn lasts until the marker is noted, so that an older read cannot replace a newer one.
        let mut turn = database.turn().await;
        let mut rows = classify(turn.fetch(|| READ_MARKER).await)?;
        if rows.is_empty() {
            // Locks must still work if the disk has no room for this.
            turn.fetch(|| RANDOMIZE_SIZE).await.ok();
            rows = classify(turn.fetch(|| CREATE_MARKER).await)?;
        }
        let row = rows.first().ok_or(sqlx::Error::RowNotFound);
        let marker = classify(row.and_then(|row| row.try_get(0)))?;
        self.note(marker);
        self.check(database).map(|_| marker)
    }

    fn note(&self, marker: i64) {
        let mut state = self.0.lock();
        if state.marker.replace(marker).is_some_and(|previous| previous != marker) {
            state.emptied = Some(Clock::System.now());
        }
    }
}
