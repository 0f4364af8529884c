//! Checks fencing tokens inside MySQL transactions.

use futures::FutureExt;
use sqlx::{MySql, MySqlConnection, Transaction};

use super::error::CheckError;
use crate::{fenced::sql_rules, types::FencingToken};

/// The SQL that creates the `quorumlock_fence` table. Add it to your database migrations.
pub const MIGRATION: &str = "\
CREATE TABLE IF NOT EXISTS quorumlock_fence (
    resource VARBINARY(2048) NOT NULL PRIMARY KEY,
    fence BIGINT NOT NULL
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;
";

const RAISE: &str = "
    INSERT INTO quorumlock_fence (resource, fence) VALUES (?, ?)
    ON DUPLICATE KEY UPDATE fence = GREATEST(fence, ?)";
/// A plain read would return the transaction's snapshot.
const READ: &str = "SELECT fence FROM quorumlock_fence WHERE resource = ? FOR UPDATE";

/// Checks a fencing token, raises the resource's fence to it, and returns the transaction.
///
/// Call this first in the transaction, before you read, and write in the returned transaction.
/// Smaller tokens are blocked until it ends, and permanently rejected if it commits.
///
/// MySQL cannot mark a transaction as failed, so this function takes the transaction and rolls it
/// back on any error. A stale holder therefore cannot write, even if it ignores the error.
///
/// The call blocks while another open transaction has checked the same resource, which can be up to
/// 2,048 bytes long. The protected tables must be transactional. If the database loses a commit, for
/// example in a failover to an asynchronous replica, it also loses the raised fence.
///
/// A holder that is paused inside its transaction blocks the next one. To limit that on MariaDB, run
/// `SET SESSION idle_transaction_timeout = 5`, in seconds, on each connection. MySQL has no such limit for
/// transactions. `SET SESSION wait_timeout = 5` has the same effect, but also closes connections that
/// are idle outside a transaction, so use a separate pool.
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
/// As with any query in a transaction, sqlx 0.8 can hang the connection if it is cancelled while it prepares a
/// statement, which is during a connection's first check. Prefer `innodb_lock_wait_timeout` to a client-side timeout.
///
/// # Examples
///
/// ```no_run
/// use quorumlock::{
///     FencingToken,
///     fenced::sqlx::{CheckError, mysql::check},
/// };
///
/// async fn withdraw(pool: &sqlx::MySqlPool, amount: i64, token: FencingToken) -> Result<bool, CheckError> {
///     let mut tx = check(pool.begin().await?, "account:7", token).await?;
///     let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = 7");
///     let balance: i64 = read.fetch_one(&mut *tx).await?;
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
    mut transaction: Transaction<'c, MySql>,
    resource: &str,
    token: FencingToken,
) -> Result<Transaction<'c, MySql>, CheckError> {
    let Err(error) = raise_fence(&mut transaction, resource, token).boxed().await else {
        return Ok(transaction);
    };
    // Dropping the transaction would keep its lock until the connection is used again.
    transaction.rollback().boxed().await.ok();
    Err(error)
}

async fn raise_fence(
    connection: &mut MySqlConnection,
    resource: &str,
    token: FencingToken,
) -> Result<(), CheckError> {
    let presented = sql_rules::parameter(token).ok_or(CheckError::TooLarge { presented: token })?;
    let raise = sqlx::query(RAISE).bind(resource.as_bytes()).bind(presented).bind(presented);
    raise.execute(&mut *connection).await?;
    let read = sqlx::query_scalar(READ).bind(resource.as_bytes());
    let fence = read.fetch_optional(&mut *connection).await?;
    Ok(sql_rules::compare(token, fence.ok_or(CheckError::NotRecorded)?)?)
}
