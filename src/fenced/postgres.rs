//! Checks fencing tokens inside PostgreSQL transactions.
//!
//! Start each transaction with [`begin`]. The manual's page `docs/fencing.md` has an example.
//!
//! [`MIGRATION`] creates a table with one row per resource. [`check`] locks that row until the
//! transaction ends, so a concurrent writer blocks in its own check and then sees the committed
//! fence.
//!
//! With sqlx, use `fenced::sqlx`. With any other driver, execute [`ENFORCE`](super::sql::ENFORCE) directly.
//! "Checking a token" in `docs/fencing.md` shows how to store the fence in your own table instead.

pub use tokio_postgres;

use futures::FutureExt;
use tokio_postgres::{Client, GenericClient, Transaction, types::Type};

pub use super::sql::{CHECK, MIGRATION};
use super::{
    check_error::check_error,
    slow_check::warn_if_slow,
    sql::{IDLE_REMEDY, LIMIT_IDLE_TIME},
    sql_rules,
};
use crate::{client::guard::shared_guard::SharedGuard, types::FencingToken};

#[doc = include_str!("begin.md")]
///
/// # Cancel safety
///
/// If cancelled, the transaction is rolled back once its current statement ends.
///
/// # Examples
///
/// The manual's page `docs/fencing.md` has a withdrawal.
pub async fn begin<'c>(
    client: &'c mut Client,
    resource: &str,
    token: FencingToken,
) -> Result<Transaction<'c>, CheckError> {
    let transaction = client.transaction().boxed().await?;
    transaction.batch_execute(LIMIT_IDLE_TIME).boxed().await?;
    check(&transaction, resource, token).await?;
    Ok(transaction)
}

/// Checks a fencing token and raises the resource's fence to it.
///
/// Prefer [`begin`], and use this for a further resource or another isolation level.
///
/// On success, smaller tokens are blocked until the transaction ends, and permanently rejected if
/// it commits. The check takes one round trip. To use it safely:
///
/// - Call it first in the transaction, before you read.
/// - Write in the same transaction. If you call it within a savepoint, write within that savepoint.
/// - Roll the transaction back on any error.
///
/// The call blocks while another open transaction has checked the same resource, and logs a warning
/// after 10 s. Without `begin`, set PostgreSQL's `idle_in_transaction_session_timeout` before it, so
/// that a paused holder cannot block the next one indefinitely.
///
/// All isolation levels are supported. At `REPEATABLE READ` and `SERIALIZABLE`, the check fails
/// with a [retryable](CheckError::is_retryable) error, regardless of the token, if another
/// transaction has checked the resource and committed since this one began.
///
/// If the database loses a commit, it also loses the raised fence, and an earlier holder can write
/// again. This can happen in a crash with `synchronous_commit = off` or `fsync = off`, or in a
/// failover with `synchronous_commit = local` or asynchronous replicas.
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
    transaction: &Transaction<'_>,
    resource: &str,
    token: FencingToken,
) -> Result<(), CheckError> {
    raise_fence(transaction, resource, token).boxed().await
}

#[doc = include_str!("exclude_writers.md")]
pub async fn exclude_writers(
    client: &mut Client,
    resource: &str,
    reader: &SharedGuard,
) -> Result<(), CheckError> {
    let mut tries = 1_usize;
    loop {
        match raise_fence(client, resource, reader.token()).boxed().await {
            Err(error) if error.is_stale() => return Ok(()),
            Err(error) if error.is_retryable() && tries < sql_rules::READER_TRIES => {}
            result => return result,
        }
        tries = tries.saturating_add(1);
    }
}

async fn raise_fence(
    client: &(impl GenericClient + Sync),
    resource: &str,
    token: FencingToken,
) -> Result<(), CheckError> {
    let presented = sql_rules::parameter(token).ok_or(CheckError::TooLarge { presented: token })?;
    let query = async {
        client.query_typed(CHECK, &[(&resource, Type::TEXT), (&presented, Type::INT8)]).await
    };
    let rows = warn_if_slow(resource, IDLE_REMEDY, query).await?;
    let row = rows.first().ok_or(CheckError::NotRecorded)?;
    Ok(sql_rules::compare(token, row.try_get(0)?)?)
}

check_error! {
    tokio_postgres::Error,
    /// Returns `true` if the error is a serialization failure or deadlock, so that retrying the
    /// whole transaction may succeed.
}

fn advice(error: &tokio_postgres::Error) -> &'static str {
    error
        .as_db_error()
        .map_or_default(|error| sql_rules::advice(error.code().code(), error.message()))
}

fn is_retryable(error: &tokio_postgres::Error) -> bool {
    error.code().is_some_and(|state| sql_rules::is_retryable(state.code()))
}
