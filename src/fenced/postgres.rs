//! Resources in PostgreSQL. The transaction that writes checks the token.
//!
//! ```no_run
//! use quorumlock::{
//!     FencingToken,
//!     fenced::postgres::{CheckError, check, tokio_postgres::Client},
//! };
//!
//! async fn pay(client: &mut Client, token: FencingToken) -> Result<(), CheckError> {
//!     let transaction = client.transaction().await?;
//!     // Check first: older holders cannot change what the transaction reads from here on.
//!     check(&transaction, "account:7", token).await?;
//!     transaction.execute("UPDATE accounts SET balance = balance - 100 WHERE id = 7", &[]).await?;
//!     transaction.commit().await?;
//!     Ok(())
//! }
//! ```
//!
//! [`MIGRATION`] creates a table with a row for each fence. [`check`] locks the resource's row until the transaction
//! ends. Another writer waits in its own check, and then sees what was committed.
//!
//! Other clients, such as sqlx, run [`CHECK`]. `docs/guarantees.md` has a recipe that keeps the fence in the table that
//! you write.

pub use tokio_postgres;

use tokio_postgres::{Transaction, error::SqlState, types::Type};

use super::StaleToken;
use crate::types::fencing_token::FencingToken;

/// Creates the table of the fences. Run it with the other migrations of the database.
pub const MIGRATION: &str = "\
CREATE TABLE IF NOT EXISTS quorumlock_fence (
    resource text COLLATE \"C\" PRIMARY KEY,
    fence bigint NOT NULL CHECK (fence BETWEEN 0 AND 9007199254740991)
);
";

/// The statement of [`check`], for clients other than tokio-postgres.
///
/// `$1` is the resource as `text`, `$2` the token as `bigint`. The statement returns one row with the largest token
/// seen. If that is not `$2`, the token is stale: roll the transaction back.
pub const CHECK: &str = "\
INSERT INTO quorumlock_fence AS known (resource, fence) VALUES ($1, $2)
ON CONFLICT (resource) DO UPDATE SET fence = GREATEST(known.fence, EXCLUDED.fence)
RETURNING fence;
";

/// Refuses a stale token. Otherwise it keeps smaller tokens out until the transaction ends, and for good if it commits.
///
/// It takes one round trip.
///
/// - Call it first in the transaction, before you read.
/// - Write in the same transaction. If you call it within a savepoint, write within that savepoint.
/// - Roll the transaction back on any error.
///
/// It waits while another transaction is open that has checked the same resource. PostgreSQL's `lock_timeout` bounds
/// the wait.
///
/// It works at every isolation level. At `REPEATABLE READ` and `SERIALIZABLE`, it fails if another transaction has
/// checked the resource and committed since this one began. That error
/// [`is_retryable`](CheckError::is_retryable), whatever the tokens are.
///
/// A database that loses a commit loses the fence with it, and an older holder can write again. A crash can do that
/// with `synchronous_commit = off` or `fsync = off`. A failover can do it with `synchronous_commit = local` and with
/// asynchronous replicas.
///
/// # Errors
///
/// - [`CheckError::Stale`]: a larger token was committed, or checked in this transaction.
/// - [`CheckError::Database`]: the statement failed.
/// - [`CheckError::NotRecorded`]: the statement had no effect.
/// - [`CheckError::TooLarge`]: the number is no token.
///
/// # Cancel safety
///
/// After a drop the token may or may not be checked. Roll the transaction back.
pub async fn check(
    transaction: &Transaction<'_>,
    resource: &str,
    token: FencingToken,
) -> Result<(), CheckError> {
    let presented = i64::try_from(token.get()).ok().filter(|_| token <= FencingToken::MAX);
    let presented = presented.ok_or(CheckError::TooLarge { presented: token })?;
    let rows = transaction
        .query_typed(CHECK, &[(&resource, Type::TEXT), (&presented, Type::INT8)])
        .await?;
    let row = rows.first().ok_or(CheckError::NotRecorded)?;
    let newest: i64 = row.try_get(0)?;
    if newest == presented {
        return Ok(());
    }
    let newest = FencingToken::new(newest.unsigned_abs());
    Err(StaleToken { presented: token, newest }.into())
}

/// Why a check failed. Roll the transaction back, whatever the variant is.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckError {
    /// The resource has seen a larger token.
    #[error(transparent)]
    Stale(#[from] StaleToken),
    /// The number is above [`FencingToken::MAX`], so it is no token of a lock. It was not sent: it would keep all tokens
    /// out for good.
    #[error("{presented} is too large for a fencing token")]
    TooLarge {
        /// The number that was to be checked.
        presented: FencingToken,
    },
    /// The statement returned no row: a trigger or a rule of the table suppressed it.
    #[error("the fencing token was not recorded: does the table have a trigger or a rule?")]
    NotRecorded,
    /// The statement failed.
    #[error("the fencing token could not be checked")]
    Database(#[from] tokio_postgres::Error),
}

impl CheckError {
    /// Whether the token is stale: another client holds the lock, or has held it since.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        matches!(self, Self::Stale(_))
    }

    /// Whether the same transaction may succeed if you begin it anew: it met another one (serialization failure,
    /// deadlock).
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        let Self::Database(error) = self else { return false };
        let state = error.code();
        [SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED]
            .iter()
            .any(|retryable| state == Some(retryable))
    }
}
