//! Checks fencing tokens inside SQLite transactions.

use futures::FutureExt;
use sqlx::{Sqlite, SqliteConnection, SqlitePool, Transaction};

use super::error::CheckError;
use crate::{
    client::guard::shared_guard::SharedGuard,
    fenced::{slow_check::warn_if_slow, sql_rules},
    types::FencingToken,
};

/// The SQL that creates the `quorumlock_fence` table. Add it to your database migrations.
pub const MIGRATION: &str = "\
CREATE TABLE IF NOT EXISTS quorumlock_fence (
    resource TEXT NOT NULL PRIMARY KEY,
    fence INTEGER NOT NULL
);
";

const IDLE_REMEDY: &str = "SQLite has no idle limit, so that process must resume or exit";

const RAISE: &str = "
    INSERT INTO quorumlock_fence (resource, fence) VALUES (?, ?)
    ON CONFLICT (resource) DO UPDATE SET fence = max(fence, excluded.fence)
    RETURNING fence";

/// Checks a fencing token, raises the resource's fence to it, and returns the transaction.
///
/// Call this first in the transaction, before you read, and write in the returned transaction.
/// Smaller tokens are blocked until it ends, and permanently rejected if it commits.
///
/// SQLite cannot mark a transaction as failed, so this function takes the transaction and rolls it
/// back on any error. A stale holder therefore cannot write, even if it ignores the error.
///
/// The check takes the database's write lock until the transaction ends. If the locks are in the same
/// file, they cannot be renewed during that time. SQLite cannot end an idle transaction, so a holder
/// that is paused inside one blocks all writers until it resumes or exits.
///
/// # Errors
///
/// - [`CheckError::Stale`]: a larger token was committed, or checked in this transaction.
/// - [`CheckError::Database`]: a statement failed.
/// - [`CheckError::NotRecorded`]: the fence was not stored.
/// - [`CheckError::TooLarge`]: the token exceeds [`FencingToken::MAX`].
///
/// # Cancel safety
///
/// If cancelled, the transaction is rolled back when its connection is used again or returns to its pool.
///
/// # Examples
///
/// ```no_run
/// use quorumlock::{
///     FencingToken,
///     fenced::sqlx::{CheckError, sqlite::check},
/// };
///
/// async fn withdraw(pool: &sqlx::SqlitePool, amount: u32, token: FencingToken) -> Result<bool, CheckError> {
///     let mut tx = check(pool.begin().await?, "account:7", token).await?;
///     let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = 7");
///     let balance: i64 = read.fetch_one(&mut *tx).await?;
///     let amount = i64::from(amount);
///     if balance < amount {
///         return Ok(false);
///     }
///     let write = sqlx::query("UPDATE accounts SET balance = ? WHERE id = 7");
///     write.bind(balance - amount).execute(&mut *tx).await?;
///     tx.commit().await?;
///     Ok(true)
/// }
/// ```
pub async fn check<'c>(
    mut transaction: Transaction<'c, Sqlite>,
    resource: &str,
    token: FencingToken,
) -> Result<Transaction<'c, Sqlite>, CheckError> {
    let raise = raise_fence(&mut transaction, resource, token);
    let Err(error) = warn_if_slow(resource, IDLE_REMEDY, raise).boxed().await else {
        return Ok(transaction);
    };
    // Dropping the transaction would keep its lock until the connection is used again.
    transaction.rollback().boxed().await.ok();
    Err(error)
}

#[doc = include_str!("../exclude_writers.md")]
pub async fn exclude_writers(
    pool: &SqlitePool,
    resource: &str,
    reader: &SharedGuard,
) -> Result<(), CheckError> {
    let mut connection = pool.acquire().boxed().await?;
    let raise = raise_fence(&mut connection, resource, reader.token());
    match warn_if_slow(resource, IDLE_REMEDY, raise).boxed().await {
        Err(error) if error.is_stale() => Ok(()),
        result => result,
    }
}

async fn raise_fence(
    connection: &mut SqliteConnection,
    resource: &str,
    token: FencingToken,
) -> Result<(), CheckError> {
    let presented = sql_rules::parameter(token).ok_or(CheckError::TooLarge { presented: token })?;
    let raise = sqlx::query_scalar(RAISE).bind(resource).bind(presented);
    let fence = raise.fetch_all(&mut *connection).await?.pop();
    Ok(sql_rules::compare(token, fence.ok_or(CheckError::NotRecorded)?)?)
}
