//! The PostgreSQL statements that check a token, for diesel, sea-orm and any other driver.
//!
//! Add [`MIGRATION`] to your migrations, and start each transaction with [`ENFORCE`].

/// The SQL that creates the `quorumlock_fence` table. Add it to your database migrations.
pub const MIGRATION: &str = "\
CREATE TABLE IF NOT EXISTS quorumlock_fence (
    resource text COLLATE \"C\" PRIMARY KEY,
    fence bigint NOT NULL CHECK (fence BETWEEN 0 AND 9007199254740991)
);
";

/// The SQL that `check` executes, for drivers other than tokio-postgres and sqlx.
///
/// `$1` is the resource as `text`, `$2` the token as `bigint`. The statement returns one row with the largest token
/// seen. If that is not `$2`, the token is stale: roll the transaction back. If the result is ignored, the
/// stale write commits, so prefer [`ENFORCE`].
pub const CHECK: &str = "\
INSERT INTO quorumlock_fence AS known (resource, fence) VALUES ($1, $2)
ON CONFLICT (resource) DO UPDATE SET fence = GREATEST(known.fence, EXCLUDED.fence)
RETURNING fence;
";

/// Like [`CHECK`], but a stale token raises an error, which aborts the transaction. It returns no row.
///
/// The error has SQLSTATE `22P02`, and its message contains `stale fencing token`. It comes from a
/// failing cast, so that the database needs no function.
pub const ENFORCE: &str = "\
INSERT INTO quorumlock_fence AS known (resource, fence) VALUES ($1, $2)
ON CONFLICT (resource) DO UPDATE SET fence = CASE
    WHEN known.fence <= EXCLUDED.fence THEN EXCLUDED.fence
    ELSE concat('stale fencing token ', EXCLUDED.fence, ': the resource has seen ', known.fence)::bigint
END;
";

/// Limits the transaction's idle time, unless the session has a stricter limit. A shorter one would end
/// healthy transactions that wait for another service.
#[cfg(any(feature = "postgres", feature = "sqlx"))]
pub(super) const LIMIT_IDLE_TIME: &str = "\
SELECT set_config('idle_in_transaction_session_timeout', '30s', true)
WHERE current_setting('idle_in_transaction_session_timeout')::interval NOT BETWEEN '1ms' AND '30s'";

/// The advice for a check that is blocked.
#[cfg(any(feature = "postgres", feature = "sqlx"))]
pub(super) const IDLE_REMEDY: &str = "PostgreSQL ends it once it is idle for 30 s if it started with `begin`; otherwise, set idle_in_transaction_session_timeout";
