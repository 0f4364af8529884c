//! The error of all checks.

use crate::{
    fenced::{StaleToken, sql_rules},
    types::FencingToken,
};

/// The error returned by a check. Always roll back the transaction after it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckError {
    /// The resource has seen a larger token.
    #[error(transparent)]
    Stale(#[from] StaleToken),
    /// The token exceeds [`FencingToken::MAX`]. It was not sent, because storing it would make
    /// every valid token stale.
    #[error("{presented} is too large for a fencing token")]
    TooLarge {
        /// The rejected token.
        presented: FencingToken,
    },
    /// The statement returned no row: a trigger or a rule of the table suppressed it.
    #[error("the fencing token was not recorded; check the fence table for triggers or rules")]
    NotRecorded,
    /// The statement failed.
    #[error("the fencing token could not be checked{}", advice(.0))]
    Database(#[from] sqlx::Error),
}

fn advice(error: &sqlx::Error) -> &'static str {
    let sqlx::Error::Database(error) = error else { return "" };
    sql_rules::advice(&error.code().unwrap_or_default(), error.message())
}

impl CheckError {
    /// Returns `true` if the token is stale because another client has since acquired the lock.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        matches!(self, Self::Stale(_))
    }

    /// Returns `true` if the error is a serialization failure, a deadlock, a lock wait timeout on MySQL
    /// or a busy SQLite database, so that retrying the whole transaction may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        let Self::Database(sqlx::Error::Database(error)) = self else { return false };
        // These have a general SQLSTATE: a conflict under MariaDB's snapshot isolation, a lock wait
        // timeout, and a conflict in Group Replication.
        #[cfg(feature = "mysql")]
        if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
            if matches!(error.number(), 1020 | 1205 | 3101) {
                return true;
            }
        }
        // SQLite reports `SQLITE_BUSY`, `SQLITE_LOCKED` and their extended codes instead of an SQLSTATE.
        let is_busy = |code: &str| matches!(code, "5" | "6" | "261" | "262" | "517");
        error.code().is_some_and(|code| sql_rules::is_retryable(&code) || is_busy(&code))
    }
}
