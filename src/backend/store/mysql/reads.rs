//! Reads several entries in one statement.
//!
//! A batch only handles the common case. If a key gets no reply, its caller repeats the read
//! unbatched. An empty list of replies therefore makes all callers do so.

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

/// Reads the entries at `keys`, and returns the replies in the same order. The key of a cancelled
/// call is `None`.
pub(super) async fn get(
    connection: &mut MySqlConnection,
    keys: &Requests<String>,
) -> sqlx::Result<Replies<Option<Stored>>> {
    // The statement has a fixed number of parameters, so the unused ones are null.
    let mut query = sqlx::query(sql::GET_BATCH);
    for position in 0..BATCH_SIZE {
        let key = keys.get(position).and_then(Option::as_deref);
        query = query.bind(key.map(String::as_bytes));
    }
    let rows = or_empty(query.fetch_all(connection).await)?;
    // The state row or a table is missing.
    if rows.is_empty() {
        return Ok(Replies::new());
    }

    let mut found = BTreeMap::new();
    for row in &rows {
        // The last column states whether this server is known to be the primary.
        let is_confirmed = row.try_get::<i64, _>(7)? != 0;
        if !is_confirmed {
            return Ok(Replies::new());
        }

        // If none of the keys exists, the statement returns one row without an entry.
        let Some((columns, generation)) = decode(row)? else { continue };
        let (.., age_ms) = columns;
        let (key, stored) = row::parse(columns);
        found.insert(key, (stored.with_epoch(generation), age_ms));
    }

    Ok(replies_in_order(keys, &found))
}

/// Returns the reply for each key. `found` has the existing entries, with their ages in milliseconds.
fn replies_in_order(
    keys: &Requests<String>,
    found: &BTreeMap<String, (Stored, i64)>,
) -> Replies<Option<Stored>> {
    let replies = keys.iter().map(|key| {
        // A cancelled call needs no reply.
        let key = key.as_deref()?;
        let Some((stored, age_ms)) = found.get(key) else {
            // The reply is that the entry is absent.
            return Some(None);
        };

        // After the server's clock was set back, an entry can be dated in the future. It gets no
        // reply, because only an unbatched read can determine its age.
        let is_dated_ahead = Lead::of_entry(key, stored, *age_ms).is_some();
        if is_dated_ahead { None } else { Some(Some(stored.clone())) }
    });
    replies.collect()
}
