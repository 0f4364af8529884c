//! Reads and writes entries. The inner result is the server's refusal.

use std::time::Duration;

use sqlx::{FromRow, MySqlConnection, Row as _, ValueRef, mysql::MySqlRow};

use super::{
    error::{DUPLICATE_KEY, NO_SUCH_TABLE, is_collision, number},
    lead,
    role::Role,
    route::Route,
    sql,
    state::{self, Update},
};
use crate::backend::store::{
    entry::{Entry, Kind, Stored},
    error::{Result, StoreError},
    row::{self, Lead, Row, SWEEP_BATCH, signed},
};

/// How often a write is sent if it deadlocks, or if the state row had to be updated first.
const TRIES: usize = 8;

pub(super) async fn write(
    connection: &mut MySqlConnection,
    role: &Role,
    route: Option<&Route>,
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
            Err(error) if is_collision(&error) => continue,
            result => result.map(drop)?,
        }
        let previous = match get(connection, role, key, false).await? {
            Ok(stored) if stored.as_ref().map(|stored| stored.version) == expected => stored,
            other => return Ok(other.map(|_| None)),
        };
        if let Err(refusal) = state::check_server(connection, role).await? {
            return Ok(Err(refusal));
        }
        let update = Update { ttl: Some(lock_ttl), ..Update::default() };
        let state = match state::synchronize(connection, route, update).await? {
            Ok(Some(state)) => state,
            Ok(None) => return Ok(Err(state::missing())),
            Err(refusal) => return Ok(Err(refusal)),
        };
        // Another client may have made the state row current since a renewal was refused.
        let is_renewal = previous.is_some_and(|previous| previous.entry.holder == entry.holder);
        if !state.was_updated && !state.quarantine.is_zero() && !lock_ttl.is_zero() && !is_renewal {
            return Ok(Err(StoreError::Quarantined(state.quarantine)));
        }
    }
    Ok(Err(StoreError::unwritable(
        "the write kept deadlocking, or reached a different server each time",
    )))
}

/// With `may_write`, also starts to time an entry from before the clock was set back.
pub(super) async fn get(
    connection: &mut MySqlConnection,
    role: &Role,
    key: &str,
    may_write: bool,
) -> sqlx::Result<Result<Option<Stored>>> {
    let query = |sql: &'static str| sqlx::query(sql).bind(key.as_bytes());
    let mut rows = or_empty(query(sql::GET_CONFIRMED).fetch_all(&mut *connection).await)?;
    if rows.is_empty() {
        if let Err(refusal) = role.check(connection).await? {
            return Ok(Err(refusal));
        }
        rows = or_empty(query(sql::GET).fetch_all(&mut *connection).await)?;
    }
    let Some((row, generation)) = rows.first().map_or(Ok(None), decode)? else {
        return Ok(Ok(None));
    };
    let (age_ms, mut stored) = (row.5, row::parse(row).1.with_epoch(generation));
    if let Some(lead) = Lead::of_entry(key, &stored, age_ms) {
        stored.age = lead::age(connection, &lead, may_write).await?;
    }
    Ok(Ok(Some(stored)))
}

/// Returns the entry's columns and the generation.
fn decode(row: &MySqlRow) -> sqlx::Result<Option<(Row, u64)>> {
    if row.try_get_raw(0)?.is_null() {
        return Ok(None);
    }
    Ok(Some((Row::from_row(row)?, row.try_get(6)?)))
}

/// Refuses a server that is not the primary.
async fn confirm(connection: &mut MySqlConnection, role: &Role) -> sqlx::Result<Result<()>> {
    if or_empty(sqlx::query(sql::CONFIRMED).fetch_all(&mut *connection).await)?.is_empty() {
        return Ok(role.check(connection).await?.map(drop));
    }
    Ok(Ok(()))
}

pub(super) async fn list(
    connection: &mut MySqlConnection,
    role: &Role,
    prefix: &str,
) -> sqlx::Result<Result<Vec<(String, Stored)>>> {
    if let Err(refusal) = confirm(connection, role).await? {
        return Ok(Err(refusal));
    }
    let query =
        sqlx::query_as::<_, Row>(sql::LIST).bind(prefix.as_bytes()).bind(row::end_of(prefix));
    let rows = or_empty(query.fetch_all(&mut *connection).await)?;
    let generation =
        or_empty(sqlx::query_scalar(sql::GENERATION).fetch_all(connection).await)?.pop();
    let with_generation =
        |(key, stored): (String, Stored)| (key, stored.with_epoch(generation.unwrap_or(0)));
    Ok(Ok(rows.into_iter().map(row::parse).map(with_generation).collect()))
}

pub(super) async fn delete(
    connection: &mut MySqlConnection,
    role: &Role,
    key: &str,
    expected: u64,
) -> sqlx::Result<Result<bool>> {
    match get(connection, role, key, false).await? {
        Ok(Some(stored)) if stored.version == expected => {}
        other => return Ok(other.map(|_| false)),
    }
    sqlx::query(sql::RAISE_FLOOR).bind(signed(expected)).execute(&mut *connection).await?;
    let query = sqlx::query(sql::DELETE).bind(key.as_bytes()).bind(signed(expected));
    if query.execute(&mut *connection).await?.rows_affected() > 0 {
        return Ok(Ok(true));
    }
    Ok(state::check_server(connection, role).await?.map(|_| false))
}

/// Deletes one batch of expired rows. Returns whether there may be more.
pub(super) async fn sweep(
    connection: &mut MySqlConnection,
    role: &Role,
) -> sqlx::Result<Result<bool>> {
    if let Err(refusal) = confirm(connection, role).await? {
        return Ok(Err(refusal));
    }
    let query =
        sqlx::query_as::<_, (Option<i64>, Option<i64>, i64)>(sql::EXPIRED).bind(SWEEP_BATCH);
    let (Some(version), Some(expiry), count) = query.fetch_one(&mut *connection).await? else {
        return Ok(Ok(false));
    };
    sqlx::query(sql::RAISE_FLOOR).bind(version).execute(&mut *connection).await?;
    match sqlx::query(sql::SWEEP).bind(expiry).execute(connection).await {
        Err(error) if is_collision(&error) => Ok(Ok(true)),
        deleted => Ok(Ok(deleted?.rows_affected() > 0 && count == i64::from(SWEEP_BATCH))),
    }
}

/// An inspecting client creates no tables, so a missing table counts as empty.
fn or_empty<T>(rows: sqlx::Result<Vec<T>>) -> sqlx::Result<Vec<T>> {
    rows.or_else(
        |error| if number(&error) == Some(NO_SUCH_TABLE) { Ok(Vec::new()) } else { Err(error) },
    )
}
