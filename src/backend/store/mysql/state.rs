//! Checks the state of the server: its settings, privileges, tables and stalled writes.

use std::time::{Duration, SystemTime};

use sqlx::{Executor, MySqlConnection};

use super::{
    error::{NO_SUCH_TABLE, SYNTAX, number},
    role::Role,
    sql, text,
};
use crate::backend::store::{
    error::{Result, StoreError},
    profile::Health,
    row::unsigned,
};

/// A process that exits, or a borrowed pool, still abandons its handshakes with a stalled server.
const MAY_BLOCK_HOST: &str = "after a stall, the server can block every program on this host with error \
    1129; raise max_connect_errors to at least 10000";

/// Returns the server's health, or the reason why it must not be written to. The outer error is a
/// failed query.
pub(super) async fn check_server(
    connection: &mut MySqlConnection,
    role: &Role,
) -> sqlx::Result<Result<Health>> {
    // MySQL returns each flag as an integer, where 0 is false.
    let (
        is_primary,
        is_mariadb,
        now_ms,
        version,
        autocommits,
        logs_statements,
        is_durable,
        may_block,
    ) = text::fetch_one::<(_, _, _, Vec<u8>, i64, i64, i64, i64)>(connection, sql::SERVER).await?;

    // Refuse a read-only server, and a replica unless the user allows one. The result is a warning if
    // the replication status is unknown.
    let role_warning = match role.check_row(connection, (is_primary, is_mariadb)).await? {
        Ok(warning) => warning,
        Err(refusal) => return Ok(Err(refusal)),
    };
    if autocommits == 0 {
        return Ok(Err(StoreError::rejected("the pool disables autocommit; use MySqlStore::open")));
    }
    if logs_statements != 0 {
        return Ok(Err(StoreError::rejected(
            "locks would break statement-based replication; set binlog_format to ROW or MIXED",
        )));
    }

    let not_durable =
        "a crash can lose job records; set innodb_flush_log_at_trx_commit = 1 and sync_binlog = 1";
    let mut warnings = Vec::from_iter(role_warning.map(str::to_owned));
    if is_durable == 0 {
        warnings.push(not_durable.to_owned());
    }
    if may_block != 0 {
        warnings.push(MAY_BLOCK_HOST.to_owned());
    }
    Ok(Ok(Health {
        version: Some(String::from_utf8_lossy(&version).into_owned()),
        time: SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(unsigned(now_ms))),
        warnings,
    }))
}

pub(super) fn missing() -> StoreError {
    StoreError::unwritable(
        "the tables are missing or empty, as during a restore; a client creates them again within 15 s",
    )
}

/// Returns the result of [`sql::CREATED`].
pub(super) async fn created(connection: &mut MySqlConnection) -> sqlx::Result<i64> {
    text::fetch_one(connection, sql::CREATED).await.map(|(created,)| created)
}

/// Checks the privileges. Returns when the tables were [`created`], or `None` if one is missing.
pub(super) async fn check_tables(connection: &mut MySqlConnection) -> sqlx::Result<Option<i64>> {
    let all = format!("{}; {}", sql::PRIVILEGE_CHECKS.join("; "), sql::CREATED);
    match text::fetch_one(connection, &all).await {
        // The first error skips the other checks, and a proxy may allow only single statements.
        Err(error) if matches!(number(&error), Some(NO_SUCH_TABLE | SYNTAX)) => {}
        row => return row.map(|(created,)| Some(created)),
    }

    let mut has_tables = true;
    for check in sql::PRIVILEGE_CHECKS {
        match connection.execute(check).await {
            Err(error) if number(&error) == Some(NO_SUCH_TABLE) => has_tables = false,
            result => result.map(drop)?,
        }
    }
    if has_tables { created(connection).await.map(Some) } else { Ok(None) }
}

/// Returns whether abandoned writes wait on the server. Each further one would leave a connection there.
pub(super) async fn is_stalled(connection: &mut MySqlConnection) -> sqlx::Result<bool> {
    match text::fetch_one::<(i64,)>(connection, sql::STALLED).await.map(|(count,)| count) {
        // Locks must keep working where the process list is unavailable.
        Err(sqlx::Error::Database(_)) => Ok(false),
        count => Ok(count? > 0),
    }
}
