//! Checks fencing tokens inside MySQL transactions.

use futures::FutureExt;
use sqlx::{MySql, MySqlConnection, MySqlPool, Transaction, mysql::MySqlDatabaseError};

use super::{
    error::CheckError,
    open::{open, run_to_end},
};
use crate::{
    client::guard::shared_guard::SharedGuard,
    fenced::{slow_check::warn_if_slow, sql_rules},
    types::FencingToken,
};

/// The SQL that creates the `quorumlock_fence` table. Add it to your database migrations.
pub const MIGRATION: &str = "\
CREATE TABLE IF NOT EXISTS quorumlock_fence (
    resource VARBINARY(2048) NOT NULL PRIMARY KEY,
    fence BIGINT NOT NULL
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;
";

const IDLE_REMEDY: &str = "set idle_transaction_timeout on MariaDB, or wait_timeout on MySQL";

const RAISE: &str = "
    INSERT INTO quorumlock_fence (resource, fence) VALUES (?, ?)
    ON DUPLICATE KEY UPDATE fence = GREATEST(fence, ?)";
/// A plain read would return the transaction's snapshot.
const READ: &str = "SELECT fence FROM quorumlock_fence WHERE resource = ? FOR UPDATE";

/// Starts a transaction and [checks](check) a fencing token in it, so that its reads see everything
/// that earlier holders committed. Check any further resource before you read.
///
/// **A holder that is paused inside the transaction blocks the next one**, and these servers can only
/// limit the idle time of a whole session. On MariaDB, run `SET SESSION idle_transaction_timeout = 30`,
/// in seconds, in the pool's `after_connect`. On MySQL, `SET SESSION wait_timeout = 30` has the same
/// effect, but also closes connections that are idle outside a transaction, so use a separate pool.
///
/// # Errors
///
/// The same as for [`check`]. The transaction is rolled back.
///
/// # Cancel safety
///
/// If cancelled, the transaction is rolled back before the pool reuses its connection. That needs a
/// tokio runtime. A check that a paused holder blocks keeps its connection until that holder's idle
/// limit, or for `innodb_lock_wait_timeout`, which is 50 s by default.
///
/// **sqlx can hang the connection if it is cancelled while it prepares a statement**, here or in any
/// later query, and a cancelled `Pool::begin` can leave its transaction open. Give the pool an
/// `after_release` hook that fails unless `ROLLBACK` succeeds within 2 s, as `docs/fencing.md` shows.
///
/// # Examples
///
/// ```no_run
/// use quorumlock::{
///     FencingToken,
///     fenced::sqlx::{CheckError, mysql::begin},
/// };
///
/// async fn withdraw(pool: &sqlx::MySqlPool, amount: u32, token: FencingToken) -> Result<bool, CheckError> {
///     let mut tx = begin(pool, "account:7", token).await?;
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
pub async fn begin(
    pool: &MySqlPool,
    resource: &str,
    token: FencingToken,
) -> Result<Transaction<'static, MySql>, CheckError> {
    let transaction = open(pool).boxed().await?;
    let resource = resource.to_owned();
    // sqlx can hang a connection that is cancelled while it prepares a statement.
    let checking = async move { check(transaction, &resource, token).await }.boxed();
    run_to_end(checking).boxed().await
}

/// Checks a fencing token, raises the resource's fence to it, and returns the transaction.
///
/// Prefer [`begin`], and use this for a further resource or another isolation level. Otherwise, limit
/// the idle time as described there.
///
/// **An earlier read of any table fixes the transaction's snapshot**, so reads after the check miss
/// what the previous holder has committed since. Call this first, or use `READ COMMITTED`.
///
/// Write in the returned transaction.
/// Smaller tokens are blocked until it ends, and permanently rejected if it commits.
///
/// MySQL cannot mark a transaction as failed, so this function takes the transaction and rolls it
/// back on any error. A stale holder therefore cannot write, even if it ignores the error.
///
/// The call blocks while another open transaction has checked the same resource, which can be up to
/// 2,048 bytes long, and logs a warning after 10 s.
/// The protected tables must be transactional. If the database loses a commit, for
/// example in a failover to an asynchronous replica, it also loses the raised fence.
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
/// The pool needs the hook that [`begin`] describes.
pub async fn check<'c>(
    mut transaction: Transaction<'c, MySql>,
    resource: &str,
    token: FencingToken,
) -> Result<Transaction<'c, MySql>, CheckError> {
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
    pool: &MySqlPool,
    resource: &str,
    reader: &SharedGuard,
) -> Result<(), CheckError> {
    let mut tries = 1_usize;
    // The session may have `autocommit` off, so the statement needs a transaction.
    let transaction = loop {
        match begin(pool, resource, reader.token()).boxed().await {
            Err(error) if error.is_stale() => return Ok(()),
            // Readers deadlock if the writer that they wait for rolls back the fence's first row.
            Err(error) if is_conflict(&error) && tries < sql_rules::READER_TRIES => {}
            result => break result?,
        }
        tries = tries.saturating_add(1);
    };
    run_to_end(async move { Ok(transaction.commit().await?) }.boxed()).boxed().await
}

/// A lock wait timeout is retryable too, but it is the operator's limit.
fn is_conflict(error: &CheckError) -> bool {
    const LOCK_WAIT_TIMEOUT: u16 = 1205;

    let CheckError::Database(sqlx::Error::Database(cause)) = error else { return false };
    let number = cause.try_downcast_ref::<MySqlDatabaseError>().map(MySqlDatabaseError::number);
    error.is_retryable() && number != Some(LOCK_WAIT_TIMEOUT)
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
