//! The check for PostgreSQL.

use futures::FutureExt;
use sqlx::{PgConnection, Postgres, Transaction};

use super::error::CheckError;
use crate::{
    fenced::{sql::CHECK, sql_rules},
    types::FencingToken,
};

/// Always fails, which makes PostgreSQL abort the transaction.
const ABORT: &str = "DO $$ BEGIN RAISE 'quorumlock: the fencing token was rejected'; END $$";

/// Checks a fencing token and raises the resource's fence to it.
///
/// On success, smaller tokens are blocked until the transaction ends, and permanently rejected if
/// it commits. Call this first in the transaction, before you read, and write in the same
/// transaction. If you call it within a savepoint, write within that savepoint.
///
/// **A rejected token aborts the transaction or savepoint**, so a stale holder cannot write even if
/// it ignores the error. Later statements fail, and PostgreSQL treats a `COMMIT` as a `ROLLBACK`.
///
/// The call blocks while another open transaction has checked the same resource. Set PostgreSQL's
/// `idle_in_transaction_session_timeout` so that a paused holder cannot block the next one
/// indefinitely.
///
/// At `REPEATABLE READ` and `SERIALIZABLE`, the check fails with a
/// [retryable](CheckError::is_retryable) error, regardless of the token, if another transaction has
/// checked the resource and committed since this one began.
///
/// If the database loses a commit, for example in a failover to an asynchronous replica, it also
/// loses the raised fence, and an earlier holder can write again.
///
/// # Errors
///
/// - [`CheckError::Stale`]: a larger token was committed, or checked in this transaction.
/// - [`CheckError::Database`]: the statement failed.
/// - [`CheckError::NotRecorded`]: the statement had no effect.
/// - [`CheckError::TooLarge`]: the token exceeds [`FencingToken::MAX`].
///
/// # Cancel safety
///
/// If cancelled, the check may or may not have run. Roll back the transaction.
///
/// # Examples
///
/// ```no_run
/// use quorumlock::{
///     FencingToken,
///     fenced::sqlx::{CheckError, check},
/// };
///
/// async fn withdraw(pool: &sqlx::PgPool, amount: i64, token: FencingToken) -> Result<bool, CheckError> {
///     let mut tx = pool.begin().await?;
///     sqlx::query("SET LOCAL idle_in_transaction_session_timeout = '5s'").execute(&mut *tx).await?;
///     check(&mut tx, "account:7", token).await?;
///
///     let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = 7");
///     let balance: i64 = read.fetch_one(&mut *tx).await?;
///     if balance < amount {
///         return Ok(false);
///     }
///     let write = sqlx::query("UPDATE accounts SET balance = $1 WHERE id = 7");
///     write.bind(balance - amount).execute(&mut *tx).await?;
///     tx.commit().await?;
///     Ok(true)
/// }
/// ```
pub async fn check(
    transaction: &mut Transaction<'_, Postgres>,
    resource: &str,
    token: FencingToken,
) -> Result<(), CheckError> {
    let checked = raise_fence(transaction, resource, token).boxed().await;
    if checked.is_err() {
        sqlx::query(ABORT).execute(&mut **transaction).boxed().await.ok();
    }
    checked
}

async fn raise_fence(
    connection: &mut PgConnection,
    resource: &str,
    token: FencingToken,
) -> Result<(), CheckError> {
    let presented = sql_rules::parameter(token).ok_or(CheckError::TooLarge { presented: token })?;
    let fence =
        sqlx::query_scalar(CHECK).bind(resource).bind(presented).fetch_optional(connection).await?;
    Ok(sql_rules::compare(token, fence.ok_or(CheckError::NotRecorded)?)?)
}
