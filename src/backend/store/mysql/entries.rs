//! Reads and writes entries.
//!
//! Each write also checks the *state row*, which identifies the server and records the longest lock
//! TTL. A restart or failover outdates that row and leads to a *quarantine*, in which no new locks
//! are granted until any lost ones have expired.
//!
//! Two parameters guard against using the wrong server. `role` checks that it is the primary.
//! `route` checks that new connections still reach it, and is `None` on a new connection.
//!
//! In a nested result, the outer error is a failed query. The inner one is a *refusal*: the server
//! has replied, but cannot be used, for example because it is read-only.

use std::time::Duration;

use sqlx::{
    FromRow, MySqlConnection, Row as _, ValueRef,
    mysql::{MySqlQueryResult, MySqlRow},
};

use super::{
    error::{DUPLICATE_KEY, NO_SUCH_TABLE, is_collision, number},
    lead::{self, Notes},
    limits::Priority,
    role::Role,
    route::Route,
    sql, state,
    state_row::{self, IfMissing, Statement, Update},
};
use crate::backend::store::{
    entry::{Entry, Kind, Stored},
    error::{Result, StoreError},
    row::{self, Lead, Row, SWEEP_BATCH, signed},
};

/// How often a write is sent if it deadlocks, or if the state row had to be updated first.
const TRIES: usize = 8;

/// The reason why a write's statement has affected no row.
enum Miss {
    Conflict,
    Refused(StoreError),
    /// The state row may have been updated since the write, so a retry can succeed.
    Transient,
}

/// Writes an entry at the `expected` version. Returns the new version, or `None` on a conflict.
/// Without an `expected` version, the entry must not exist yet.
pub(super) async fn write(
    connection: &mut MySqlConnection,
    role: &Role,
    route: Option<&Route>,
    (key, expected, entry): (&str, Option<u64>, &Entry),
    priority: Priority,
) -> sqlx::Result<Result<Option<u64>>> {
    // The TTL that the state row must cover, which is zero if the entry is not a lock.
    let lock_ttl = lock_ttl(entry);
    for attempt in 0..TRIES {
        // A renewal that has changed the holder after all succeeds at its second attempt.
        let is_renewal = matches!(priority, Priority::Renewal) && attempt == 0;
        let text = match expected {
            None => sql::INSERT,
            Some(_) if lock_ttl.is_zero() || is_renewal => sql::UPDATE_WITHOUT_GRANT,
            Some(_) => sql::UPDATE,
        };
        let statement = write_statement(text, key, expected, entry, lock_ttl);
        let done = match statement.execute(&mut *connection).await {
            Ok(done) => done,
            // An insertion has found an existing entry, which is a conflict.
            Err(error) if number(&error) == Some(DUPLICATE_KEY) => return Ok(Ok(None)),
            // The server has rolled the statement back, as in a deadlock, so it is safe to retry.
            Err(error) if is_collision(&error) => continue,
            Err(error) => return Err(error),
        };
        if done.rows_affected() > 0 {
            // The statement returns the new version as its insert ID.
            return Ok(written_version(done.last_insert_id()).map(Some));
        }

        // One of the statement's conditions has failed, and the reply does not identify which.
        match resolve_miss(connection, role, route, (key, expected, entry), lock_ttl).await? {
            Miss::Conflict => return Ok(Ok(None)),
            Miss::Refused(refusal) => return Ok(Err(refusal)),
            // The obstacle may be gone by now, so the loop retries.
            Miss::Transient => {}
        }
    }
    Ok(Err(StoreError::unwritable(
        "the write kept deadlocking, or reached a different server each time",
    )))
}

/// A trigger resets the insert ID. The write has applied, so the error must not be a refusal.
fn written_version(insert_id: u64) -> Result<u64> {
    if insert_id == 0 {
        let cause = "the server's reply has no version; remove any trigger on quorumlock_entries";
        return Err(StoreError::unavailable(cause));
    }
    Ok(insert_id)
}

/// Returns the TTL that a quarantine must cover, which is zero for an entry that is not a lock.
pub(super) fn lock_ttl(entry: &Entry) -> Duration {
    if entry.kind() == Kind::Lock { entry.ttl } else { Duration::ZERO }
}

/// Determines why a write has affected no row, by checking each of its conditions in turn. Also
/// updates an outdated state row. [`Miss::Transient`] means that the caller should retry.
///
/// `lock_ttl` is zero if the entry is not a lock.
async fn resolve_miss(
    connection: &mut MySqlConnection,
    role: &Role,
    route: Option<&Route>,
    (key, expected, entry): (&str, Option<u64>, &Entry),
    lock_ttl: Duration,
) -> sqlx::Result<Miss> {
    // 1. The entry may have another version.
    let previous = match get(connection, role, key, Notes::ReadOnly).await? {
        Ok(stored) => stored,
        Err(refusal) => return Ok(Miss::Refused(refusal)),
    };
    if previous.as_ref().map(|stored| stored.version) != expected {
        return Ok(Miss::Conflict);
    }

    // 2. The server may be unfit for writes.
    if let Err(refusal) = state::check_server(connection, role).await? {
        return Ok(Miss::Refused(refusal));
    }

    // 3. The state row or the marker may be outdated, or the recorded TTL too short for this lock.
    let created = state::created(connection).await?;
    let update = Update { ttl: Some(lock_ttl), created, if_missing: IfMissing::Leave };
    let state = match state_row::synchronize(connection, route, update).await? {
        Ok(Some(state)) => state,
        Ok(None) => return Ok(Miss::Refused(state::missing())),
        Err(refusal) => return Ok(Miss::Refused(refusal)),
    };
    if state.was_updated {
        // The row did need an update, so a retry may now succeed.
        return Ok(Miss::Transient);
    }

    // 4. The server may be quarantined, which refuses new holders but not renewals.
    let is_renewal = previous.is_some_and(|previous| previous.entry.holder == entry.holder);
    let is_new_holder = !lock_ttl.is_zero() && !is_renewal;
    if is_new_holder && !state.quarantine.is_zero() {
        return Ok(Miss::Refused(StoreError::Quarantined(state.quarantine)));
    }

    // All conditions hold by now. For example, another client has updated the state row.
    Ok(Miss::Transient)
}

fn write_statement<'q>(
    text: &'static str,
    key: &'q str,
    expected: Option<u64>,
    entry: &'q Entry,
    lock_ttl: Duration,
) -> Statement<'q> {
    let holder = entry.holder.as_ref().map(String::as_bytes);
    let query = sqlx::query(text)
        .bind(holder)
        .bind(entry.data.as_bytes())
        .bind(row::ttl_ms(entry.ttl))
        .bind(row::ttl_ms(entry.ttl))
        .bind(key.as_bytes())
        .bind(row::ttl_ms(lock_ttl))
        .bind(row::ttl_ms(lock_ttl));
    match expected {
        Some(expected) => query.bind(holder).bind(signed(expected)),
        None => query,
    }
}

/// Reads the entry at `key`, or returns `None` if it is absent. Refuses a server whose role the
/// client does not accept.
///
/// If the server's clock was set back, an entry can be dated in the future, which is called a
/// *lead*. The first client to find a lead stores a note of it, and the entry's age counts from
/// that note. `notes` controls whether this call may store one.
pub(super) async fn get(
    connection: &mut MySqlConnection,
    role: &Role,
    key: &str,
    notes: Notes,
) -> sqlx::Result<Result<Option<Stored>>> {
    let query = |sql: &'static str| sqlx::query(sql).bind(key.as_bytes());
    let mut rows = or_empty(query(sql::GET_CONFIRMED).fetch_all(&mut *connection).await)?;
    if rows.is_empty() {
        // `GET_CONFIRMED` returns no row unless the state row confirms that this server is the
        // primary. Check the role directly, and then read without that condition.
        if let Err(refusal) = role.check(connection).await? {
            return Ok(Err(refusal));
        }
        rows = or_empty(query(sql::GET).fetch_all(&mut *connection).await)?;
    }

    // For an absent entry, `GET` returns no row. `GET_CONFIRMED` returns a row with a null name,
    // which decodes as `None`.
    let Some(first) = rows.first() else { return Ok(Ok(None)) };
    let Some((row, generation)) = decode(first)? else { return Ok(Ok(None)) };
    let (.., age_ms) = row;
    let (_key, stored) = row::parse(row);
    // The generation changes with each restart or failover, either of which may have lost writes.
    let mut stored = stored.with_epoch(generation);

    if let Some(lead) = Lead::of_entry(key, &stored, age_ms) {
        stored.age = lead::age(connection, &lead, notes).await?;
    }
    Ok(Ok(Some(stored)))
}

/// Returns the entry's columns and the generation.
pub(super) fn decode(row: &MySqlRow) -> sqlx::Result<Option<(Row, u64)>> {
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
    match get(connection, role, key, Notes::ReadOnly).await? {
        Ok(Some(stored)) if stored.version == expected => {}
        Ok(_) => return Ok(Ok(false)),
        Err(refusal) => return Ok(Err(refusal)),
    }

    // The floor rises first, so that a later insertion gets a greater version.
    execute_with_retries(connection, || sqlx::query(sql::RAISE_FLOOR).bind(signed(expected)))
        .await?;
    let deletion = || sqlx::query(sql::DELETE).bind(key.as_bytes()).bind(signed(expected));
    if execute_with_retries(connection, deletion).await?.rows_affected() > 0 {
        return Ok(Ok(true));
    }

    // Either the version has changed, or the server is unfit for writes.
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

    execute_with_retries(connection, || sqlx::query(sql::RAISE_FLOOR).bind(version)).await?;
    match sqlx::query(sql::SWEEP).bind(expiry).execute(connection).await {
        Err(error) if is_collision(&error) => Ok(Ok(true)),
        deleted => Ok(Ok(deleted?.rows_affected() > 0 && count == i64::from(SWEEP_BATCH))),
    }
}

/// Executes a statement, and repeats it if the server rolls it back, as in a deadlock.
pub(super) async fn execute_with_retries<'q>(
    connection: &mut MySqlConnection,
    statement: impl Fn() -> Statement<'q>,
) -> sqlx::Result<MySqlQueryResult> {
    for _ in 1..TRIES {
        match statement().execute(&mut *connection).await {
            Err(error) if is_collision(&error) => {}
            result => return result,
        }
    }
    statement().execute(connection).await
}

/// An inspecting client creates no tables, so a missing table counts as empty.
pub(super) fn or_empty<T>(rows: sqlx::Result<Vec<T>>) -> sqlx::Result<Vec<T>> {
    match rows {
        Err(error) if number(&error) == Some(NO_SUCH_TABLE) => Ok(Vec::new()),
        rows => rows,
    }
}
