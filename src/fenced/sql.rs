//! The statements and decisions that the SQL checks share.

use super::StaleToken;
use crate::types::FencingToken;

/// The SQL that creates the `quorumlock_fence` table. Add it to your database migrations.
#[cfg(any(feature = "postgres", feature = "sqlx"))]
pub const MIGRATION: &str = "\
CREATE TABLE IF NOT EXISTS quorumlock_fence (
    resource text COLLATE \"C\" PRIMARY KEY,
    fence bigint NOT NULL CHECK (fence BETWEEN 0 AND 9007199254740991)
);
";

/// The SQL that `check` executes, for drivers other than tokio-postgres and sqlx.
///
/// `$1` is the resource as `text`, `$2` the token as `bigint`. The statement returns one row with the largest token
/// seen. If that is not `$2`, the token is stale: roll the transaction back.
#[cfg(any(feature = "postgres", feature = "sqlx"))]
pub const CHECK: &str = "\
INSERT INTO quorumlock_fence AS known (resource, fence) VALUES ($1, $2)
ON CONFLICT (resource) DO UPDATE SET fence = GREATEST(known.fence, EXCLUDED.fence)
RETURNING fence;
";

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

/// Returns `true` if the SQLSTATE is `serialization_failure` or `deadlock_detected`.
pub(super) fn is_retryable(state: &str) -> bool {
    matches!(state, "40001" | "40P01")
}
