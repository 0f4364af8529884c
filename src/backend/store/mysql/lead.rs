//! Times leases and quarantines from before the clock was set back.

use std::time::Duration;

use sqlx::MySqlConnection;

use super::{error::is_collision, sql};
use crate::backend::store::row::Lead;

/// Whether a read may write the note of a [`Lead`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Notes {
    ReadOnly,
    Writable,
}

/// Returns the time since a client first noted the lead.
pub(super) async fn age(
    connection: &mut MySqlConnection,
    lead: &Lead,
    notes: Notes,
) -> sqlx::Result<Duration> {
    let query = sqlx::query_scalar(sql::NOTED_LEAD).bind(lead.name.as_slice());
    let age = lead.age(query.fetch_optional(&mut *connection).await?);

    if notes == Notes::Writable && age.is_none() {
        let query = sqlx::query(sql::NOTE_LEAD).bind(lead.name.as_slice());
        match query.bind(lead.ms).bind(lead.ms).bind(lead.ms).execute(connection).await {
            // Another client was first.
            Err(error) if is_collision(&error) => {}
            result => result.map(drop)?,
        }
    }
    Ok(age.unwrap_or_default())
}
