//! The decisions that the SQL checks share.

use super::StaleToken;
use crate::types::FencingToken;

/// Converts a token to a parameter, unless it is too large to store.
pub(super) fn parameter(token: FencingToken) -> Option<i64> {
    if token > FencingToken::MAX {
        return None;
    }
    i64::try_from(token).ok()
}

/// Compares a token with the fence that the database returned for it.
pub(super) fn compare(presented: FencingToken, fence: i64) -> Result<(), StaleToken> {
    if FencingToken::try_from(fence) == Ok(presented) {
        return Ok(());
    }
    Err(StaleToken { presented, newest: FencingToken::new(fence.unsigned_abs()) })
}

/// How often a reader's statement is sent. Above `READ COMMITTED`, it fails whenever another reader's commits first.
#[cfg(any(feature = "postgres", feature = "sqlx"))]
pub(super) const READER_TRIES: usize = 100;

/// Returns `true` if the SQLSTATE is `serialization_failure` or `deadlock_detected`.
pub(super) fn is_retryable(state: &str) -> bool {
    matches!(state, "40001" | "40P01")
}

/// Returns the end of the message for a statement that failed with this SQLSTATE and text.
pub(super) fn advice(state: &str, message: &str) -> &'static str {
    // PostgreSQL, MySQL, and SQLite, which has no code for it.
    let lacks_table = matches!(state, "42P01" | "42S02") || message.starts_with("no such table");
    if lacks_table && message.contains("quorumlock_fence") {
        ", because the table quorumlock_fence does not exist; add the SQL text `MIGRATION`, from the \
         module of this call, to your migrations"
    } else {
        ""
    }
}
