//! The error of all checks.

use crate::fenced::{check_error::check_error, sql_rules};

check_error! {
    sqlx::Error,
    /// Returns `true` if the error is a serialization failure, a deadlock, a lock wait timeout on MySQL
    /// or a busy SQLite database, so that retrying the whole transaction may succeed.
}

fn advice(error: &sqlx::Error) -> &'static str {
    let sqlx::Error::Database(error) = error else { return "" };
    sql_rules::advice(&error.code().unwrap_or_default(), error.message())
}

fn is_retryable(error: &sqlx::Error) -> bool {
    let sqlx::Error::Database(error) = error else { return false };
    // These have a general SQLSTATE: a conflict under MariaDB's snapshot isolation, a lock wait
    // timeout, and a conflict in Group Replication.
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>()
        && matches!(error.number(), 1020 | 1205 | 3101)
    {
        return true;
    }
    // SQLite reports `SQLITE_BUSY`, `SQLITE_LOCKED` and their extended codes instead of an SQLSTATE.
    let is_busy = |code: &str| matches!(code, "5" | "6" | "261" | "262" | "517");
    error.code().is_some_and(|code| sql_rules::is_retryable(&code) || is_busy(&code))
}
