//! Reads and writes entries. The inner result of a write is the server's refusal.

use std::time::Duration;

use sqlx::MySqlConnection;

use super::{
    error::{DEADLOCK, DUPLICATE_KEY, NO_SUCH_TABLE, number},
    sql,
    state::{self, Update},
};
use crate::backend::store::{
    entry::{Entry, Kind, Stored},
    error::{Result, StoreError},
    row::{self, Row, SWEEP_BATCH, signed},
};

/// How often a write is sent if it deadlocks, or if the state row had to be updated first.
const TRIES: usize = 8;

pub(super) async fn write(
    connection: &mut MySqlConnection,
    (key, expected, entry): (&str, Option<u64>, &Entry),
) -> sqlx::Result<Result<Option<u64>>> {
    let lock_ttl = if entry.kind() == Kind::Lock { entry.ttl } else { Duration::ZERO };
    let holder = entry.holder.as_ref().map(String::as_bytes);
    for _ in 0..TRIES {
        let mut query = sqlx::query(expected.map_or(sql::INSERT, |_| sql::UPDATE))
            .bind(holder)
            .bind(entry.data.as_bytes())
            .bind(row::ttl_ms(entry.ttl))
            .bind(row::ttl_ms(entry.ttl))
            .bind(key.as_bytes())
            .bind(row::ttl_ms(lock_ttl))
            .bind(row::ttl_ms(lock_ttl));
        if let Some(expected) = expected {
            query = query.bind(holder).bind(signed(expected));
        }
        match query.execute(&mut *connection).await {
            Ok(done) if done.rows_affected() > 0 => return Ok(Ok(Some(done.last_insert_id()))),
            Err(error) if number(&error) == Some(DUPLICATE_KEY) => return Ok(Ok(None)),
            Err(error) if number(&error) == Some(DEADLOCK) => continue,
            result => result.map(drop)?,
        }
        // A replica's rows prove no conflict.
        if let Err(refusal) = state::check_server(connection).await? {
            return Ok(Err(refusal));
        }
        if read(connection, key).await?.map(|stored| stored.version) != expected {
            return Ok(Ok(None));
        }
        let update = Update { ttl: Some(lock_ttl), ..Update::default() };
        let Some(state) = state::synchronize(connection, update).await? else {
            return Ok(Err(state::missing()));
        };
        if !state.was_updated && !state.quarantine.is_zero() && !lock_ttl.is_zero() {
            return Ok(Err(StoreError::Quarantined(state.quarantine)));
        }
    }
    Ok(Err(StoreError::unwritable(
        "the write kept deadlocking, or reached a different server each time",
    )))
}

pub(super) async fn read(
    connection: &mut MySqlConnection,
    key: &str,
) -> sqlx::Result<Option<Stored>> {
    let query = sqlx::query_as(sql::GET).bind(key.as_bytes());
    let row = or_empty(query.fetch_all(connection).await)?.pop();
    Ok(row.map(|(name, holder, data, ttl_ms, version, age_ms, epoch)| {
        row::parse((name, holder, data, ttl_ms, version, age_ms)).1.with_epoch(epoch)
    }))
}

pub(super) async fn list(
    connection: &mut MySqlConnection,
    prefix: &str,
) -> sqlx::Result<Vec<(String, Stored)>> {
    let query =
        sqlx::query_as::<_, Row>(sql::LIST).bind(prefix.as_bytes()).bind(row::end_of(prefix));
    let rows = or_empty(query.fetch_all(&mut *connection).await)?;
    let epoch = or_empty(sqlx::query_scalar(sql::EPOCH).fetch_all(connection).await)?.pop();
    let with_epoch = |(key, stored): (String, Stored)| (key, stored.with_epoch(epoch.unwrap_or(0)));
    Ok(rows.into_iter().map(row::parse).map(with_epoch).collect())
}

pub(super) async fn delete(
    connection: &mut MySqlConnection,
    key: &str,
    expected: u64,
) -> sqlx::Result<Result<bool>> {
    if read(connection, key).await?.is_some_and(|stored| stored.version == expected) {
        sqlx::query(sql::RAISE_FLOOR).bind(signed(expected)).execute(&mut *connection).await?;
        let query = sqlx::query(sql::DELETE).bind(key.as_bytes()).bind(signed(expected));
        if query.execute(&mut *connection).await?.rows_affected() > 0 {
            return Ok(Ok(true));
        }
    }
    Ok(state::check_server(connection).await?.map(|_| false))
}

/// Deletes one batch of expired rows. Returns whether there may be more.
pub(super) async fn sweep(connection: &mut MySqlConnection) -> sqlx::Result<bool> {
    let query =
        sqlx::query_as::<_, (Option<i64>, Option<i64>, i64)>(sql::EXPIRED).bind(SWEEP_BATCH);
    let (Some(version), Some(expiry), count) = query.fetch_one(&mut *connection).await? else {
        return Ok(false);
    };
    sqlx::query(sql::RAISE_FLOOR).bind(version).execute(&mut *connection).await?;
    match sqlx::query(sql::SWEEP).bind(expiry).execute(connection).await {
        Err(error) if number(&error) == Some(DEADLOCK) => Ok(true),
        deleted => Ok(deleted?.rows_affected() > 0 && count == i64::from(SWEEP_BATCH)),
    }
}

/// An inspecting client creates no tables, so a missing table counts as empty.
fn or_empty<T>(rows: sqlx::Result<Vec<T>>) -> sqlx::Result<Vec<T>> {
    rows.or_else(
        |error| if number(&error) == Some(NO_SUCH_TABLE) { Ok(Vec::new()) } else { Err(error) },
    )
}
