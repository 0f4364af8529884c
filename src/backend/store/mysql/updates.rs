//! Updates several entries in one statement, so that they share a commit.
//!
//! 1. [`sql::UPDATE_BATCH`] locks the rows that pass the checks of an unbatched update. It skips a row
//!    that another session has locked, so batches wait neither for a blocked row nor for each other.
//!    A lock on the expiry index cannot be skipped, and makes the batch time out without effect.
//! 2. It writes exactly those rows, and returns a [`Receipt`] that names each of them.
//! 3. The other updates have had no effect. Their callers send them unbatched, which finds the reason.
//!
//! Insertions are never batched, because they cannot skip a locked key.

use std::collections::BTreeSet;

use sqlx::MySqlConnection;

use super::{
    batch::{Replies, Requests},
    entries::lock_ttl,
    error::is_batch_refused,
    sql::{self, BATCH_SIZE, MAX_BATCHED_HOLDER, MAX_BATCHED_KEY},
    state_row::Statement,
};
use crate::{
    backend::store::{
        entry::Entry,
        error::{Result, StoreError},
        row::{signed, ttl_ms},
    },
    runtime::Clock,
    types::fencing_token::floor_at,
};

/// About 12 days. If the server's clock differs from the client's by more, a batch writes nothing.
const MAX_SKEW_MS: u64 = 1 << 30;

pub(super) struct Update {
    key: String,
    expected: u64,
    entry: Entry,
}

impl Update {
    /// Returns `None` if the write cannot be batched. These limits keep a batch smaller than the
    /// largest entry, so it needs no greater `max_allowed_packet`.
    pub(super) fn new(key: &str, expected: Option<u64>, entry: &Entry) -> Option<Self> {
        let expected = expected?;
        let holder = entry.holder.as_deref().unwrap_or_default();
        if key.len() > MAX_BATCHED_KEY
            || holder.len() > MAX_BATCHED_HOLDER
            || !entry.data.is_empty()
        {
            return None;
        }
        Some(Self { key: key.to_owned(), expected, entry: entry.clone() })
    }
}

/// The result of a batch. MySQL has no `UPDATE ... RETURNING`, so it is packed into the insert ID.
struct Receipt {
    /// One bit for each position whose row was written.
    written: u64,
    /// The server's time, which is constant throughout a statement.
    now_ms: u64,
}

impl Receipt {
    fn unpack(insert_id: u64, origin_ms: u64) -> Self {
        let written = insert_id & u64::from(u32::MAX);
        Self { written, now_ms: origin_ms.saturating_add(insert_id >> u32::BITS) }
    }

    /// Returns the new version of the update at `position`, if it was written.
    fn version(&self, position: usize, update: &Update) -> Option<u64> {
        if self.written & flag(position) == 0 {
            return None;
        }
        Some(update.expected.max(floor_at(self.now_ms)).saturating_add(1))
    }
}

fn flag(position: usize) -> u64 {
    1 << position
}

/// Sends a batch, and returns the new version of each applied update at its position in `requests`.
/// An update without a reply has had no effect, so an empty list means that nothing was written.
///
/// The outer error is a failed statement. The inner one means that the outcome is unknown.
pub(super) async fn write(
    connection: &mut MySqlConnection,
    requests: &Requests<Update>,
) -> sqlx::Result<Result<Replies<u64>>> {
    // A cancelled request, or one that repeats a key, keeps its position as `None`.
    let updates = without_repeated_keys(requests);

    // The receipt is packed into the statement's insert ID. It includes the server's time, from
    // which versions are derived. To fit, that time is an offset from `origin_ms`.
    let origin_ms = Clock::System.unix_ms().saturating_sub(MAX_SKEW_MS);
    let done = match statement(&updates, origin_ms).execute(connection).await {
        Ok(done) => done,
        Err(error) if is_batch_refused(&error) => return Ok(Ok(Replies::new())),
        Err(error) => return Err(error),
    };

    // If no row was written, ignore the insert ID. It could be left over from a run of the
    // statement that Galera has rolled back and then repeated.
    if done.rows_affected() == 0 {
        return Ok(Ok(Replies::new()));
    }

    // The receipt has one bit per written row. If a proxy has dropped it, the counts differ.
    let receipt = Receipt::unpack(done.last_insert_id(), origin_ms);
    if u64::from(receipt.written.count_ones()) != done.rows_affected() {
        let cause = "the server's reply does not identify the rows that it has updated";
        return Ok(Err(StoreError::unavailable(cause)));
    }

    let positions = updates.into_iter().enumerate();
    let versions = positions
        .map(|(position, update)| update.and_then(|update| receipt.version(position, update)));
    Ok(Ok(versions.collect()))
}

/// Keeps the first update of each key, because the statement compares all versions before it writes.
fn without_repeated_keys(requests: &Requests<Update>) -> Vec<Option<&Update>> {
    let mut keys = BTreeSet::new();
    requests
        .iter()
        .map(|request| request.as_deref().filter(|update| keys.insert(&update.key)))
        .collect()
}

/// Binds the updates, and nulls to the unused positions.
fn statement<'q>(updates: &[Option<&'q Update>], origin_ms: u64) -> Statement<'q> {
    let mut query = sqlx::query(sql::UPDATE_BATCH).bind(signed(origin_ms));
    for position in 0..BATCH_SIZE {
        let update = updates.get(position).copied().flatten();
        let entry = update.map(|update| &update.entry);
        query = query
            .bind(signed(flag(position)))
            .bind(update.map(|update| update.key.as_bytes()))
            .bind(update.map(|update| signed(update.expected)))
            .bind(entry.and_then(|entry| entry.holder.as_ref()).map(String::as_bytes))
            .bind(entry.map(|entry| ttl_ms(entry.ttl)))
            .bind(entry.map(|entry| ttl_ms(lock_ttl(entry))));
    }
    query.bind(signed(origin_ms)).bind(signed(origin_ms))
}
