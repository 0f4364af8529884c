//! The check for PostgreSQL.

use futures::FutureExt;
use sqlx::{Executor, PgConnection, PgPool, Postgres, Transaction};

use super::error::CheckError;
use crate::{
    client::guard::shared_guard::SharedGuard,
    fenced::{
        slow_check::warn_if_slow,
        sql::{CHECK, IDLE_REMEDY, LIMIT_IDLE_TIME},
        sql_rules,
    },
    types::FencingToken,
};

/// Always fails, which makes PostgreSQL abort the transaction.
const ABORT: &str = "DO $$ BEGIN RAISE 'quorumlock: the fencing token was rejected'; END $$";

#[doc = include_str!("../begin.md")]
///
/// # Cancel safety
///
/// If cancelled, the transaction is rolled back before the pool reuses its connection. The
/// connection stays busy until its current statement ends.
///
/// # Examples
///
/// ```no_run
/// use quorumlock::{
///     FencingToken,
///     fenced::sqlx::{CheckError, begin},
/// };
///
/// async fn withdraw(pool: &sqlx::PgPool, amount: u32, token: FencingToken) -> Result<bool, CheckError> {
///     let mut tx = begin(pool, "account:7", token).await?;
///     let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = 7");
///     let balance: i64 = read.fetch_one(&mut *tx).await?;
///     let amount = i64::from(amount);
///     if balance < amount {
///         return Ok(false);
///     }
///     let write = sqlx::query("UPDATE accounts SET balance = $1 WHERE id = 7");
///     write.bind(balance - amount).execute(&mut *tx).await?;
///     tx.commit().await?;
///     Ok(true)
/// }
/// ```
pub async fn begin(
    pool: &PgPool,
    resource: &str,
    token: FencingToken,
) -> Result<Transaction<'static, Postgres>, CheckError> {
    let mut transaction = pool.begin().boxed().await?;
    transaction.execute(LIMIT_IDLE_TIME).await?;
    check(&mut transaction, resource, token).await?;
    Ok(transaction)
}

/// Checks a fencing token and raises the resource's fence to it.
///
/// Prefer [`begin`], and use this for a further resource or another isolation level.
///
/// On success, smaller tokens are blocked until the transaction ends, and permanently rejected if
/// it commits. Call this first in the transaction, before you read, and write in the same
/// transaction. If you call it within a savepoint, write within that savepoint.
///
/// **A rejected token aborts the transaction or savepoint**, so a stale holder cannot write even if
/// it ignores the error. Later statements fail, and PostgreSQL treats a `COMMIT` as a `ROLLBACK`.
///
/// The call blocks while another open transaction has checked the same resource, and logs a warning
/// after 10 s. Without `begin`, set PostgreSQL's `idle_in_transaction_session_timeout` before it, so
/// that a paused holder cannot block the next one indefinitely.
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
pub async fn check(
    transaction: &mut Transaction<'_, Postgres>,
    resource: &str,
    token: FencingToken,
) -> Result<(), CheckError> {
    let raise = raise_fence(transaction, resource, token);
    let checked = warn_if_slow(resource, IDLE_REMEDY, raise).boxed().await;
    if checked.is_err() {
        sqlx::query(ABORT).execute(&mut **transaction).boxed().await.ok();
    }
    checked
}

#[doc = include_str!("../exclude_writers.md")]
pub async fn exclude_writers(
    pool: &PgPool,
    resource: &str,
    reader: &SharedGuard,
) -> Result<(), CheckError> {
    let mut connection = pool.acquire().boxed().await?;
    let mut tries = 1_usize;
    loop {
        let raise = raise_fence(&mut connection, resource, reader.token());
        match warn_if_slow(resource, IDLE_REMEDY, raise).boxed().await {
            Err(error) if error.is_stale() => return Ok(()),
            Err(error) if error.is_retryable() && tries < sql_rules::READER_TRIES => {}
            result => return result,
        }
        tries = tries.saturating_add(1);
    }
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
