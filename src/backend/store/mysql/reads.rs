//! Reads several entries in one statement.

use std::collections::BTreeMap;

use sqlx::{MySqlConnection, Row as _};

use super::{
    batch::{Replies, Requests},
    entries::{decode, or_empty},
    sql::{self, BATCH_SIZE},
};
use crate::backend::store::{
    entry::Stored,
    row::{self, Lead},
};

/// Returns the entry of each key, or its absence. Leaves an unconfirmed server, and an entry that is
/// dated ahead of the clock, to an unbatched read.
pub(super) async fn get(
    connection: &mut MySqlConnection,
    keys: &Requests<String>,
) -> sqlx::Result<Replies<Option<Stored>>> {
    let mut query = sqlx::query(sql::GET_BATCH);
    for position in 0..BATCH_SIZE {
        query = query.bind(keys.get(position).and_then(Option::as_deref).map(String::as_bytes));
    }
    let rows = or_empty(query.fetch_all(connection).await)?;
    // The state row or a table is missing.
    if rows.is_empty() {
        return Ok(Replies::new());
    }

    let mut found = BTreeMap::new();
    for row in &rows {
        let is_confirmed = row.try_get::<i64, _>(7)? != 0;
        if !is_confirmed {
            return Ok(Replies::new());
        }

        let Some((columns, generation)) = decode(row)? else { continue };
        let (.., age_ms) = columns;
        let (key, stored) = row::parse(columns);
        found.insert(key, (stored.with_epoch(generation), age_ms));
    }

    let replies = keys.iter().map(|key| {
        let key = key.as_deref()?;
        match found.get(key) {
            Some((stored, age_ms)) if Lead::of_entry(key, stored, *age_ms).is_some() => None,
            Some((stored, _)) => Some(Some(stored.clone())),
            None => Some(None),
        }
    });
    Ok(replies.collect())
}
