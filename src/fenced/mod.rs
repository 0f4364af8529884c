//! Storage helpers that reject writes with stale fencing tokens.
//!
//! **A fencing token only protects data if the storage checks it.** A paused holder can resume and
//! write after its lock has expired, and only the resource it writes to can reject that write.
//!
//! **Present the token before you read, and again when you write.** A resource accepts an expired
//! holder's write until the next holder presents its token. If that happens only with its write, it
//! can overwrite an update that it has not read. In an SQL transaction, `begin`, or one `check` at its start, does both.
//!
//! A [reader](crate::Locker::run_shared) calls `exclude_writers` instead, before it reads.
//!
//! Each resource stores the greatest token it has seen, called its *fence*, and rejects smaller
//! tokens. It accepts an equal token, so that a holder can write more than once. These helpers work
//! with tokens from any lock backend:
//!
//! - [`memory`] protects values in this process.
//! - [`redis`] protects values in Redis or Valkey.
//! - [`sql`] has the statements for any PostgreSQL driver.
//! - `postgres` protects PostgreSQL transactions. It requires the `postgres` feature.
//! - `sqlx` protects sqlx transactions on PostgreSQL, MySQL and SQLite. These require the `sqlx`, `mysql`
//!   and `sqlite` feature, respectively.
//!
//! If you implement your own check, it must be atomic with the write. See
//! "Checking a token" in `docs/fencing.md` for the other requirements.
//!
#![doc = include_str!("sql.md")]

pub mod memory;
pub mod redis;
pub mod sql;
#[cfg(feature = "postgres")]
#[cfg_attr(docsrs, doc(cfg(feature = "postgres")))]
pub mod postgres;
#[cfg(any(feature = "sqlx", feature = "mysql", feature = "sqlite"))]
#[cfg_attr(docsrs, doc(cfg(any(feature = "sqlx", feature = "mysql", feature = "sqlite"))))]
pub mod sqlx;
#[cfg(any(feature = "postgres", feature = "sqlx", feature = "mysql", feature = "sqlite"))]
mod sql_rules;
#[cfg(any(feature = "postgres", feature = "sqlx", feature = "mysql", feature = "sqlite"))]
mod check_error;
#[cfg(any(feature = "postgres", feature = "sqlx", feature = "mysql", feature = "sqlite"))]
mod slow_check;

use crate::types::FencingToken;

/// The error returned when a resource has already seen a greater token. Nothing was written.
///
/// Usually, another client has since acquired the lock, so do not retry with this token. If every new
/// holder is rejected, see "Stale tokens" in `docs/operations.md`. Your own fencing
/// checks can also return this error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("fencing token {presented} is stale: the resource has seen {newest}")]
pub struct StaleToken {
    /// The rejected token.
    pub presented: FencingToken,
    /// The largest token that the resource has seen.
    pub newest: FencingToken,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_token_error_shows_both_tokens() {
        let (presented, newest) = (FencingToken::new(33), FencingToken::new(34));
        let text = StaleToken { presented, newest }.to_string();
        assert_eq!(text, "fencing token 33 is stale: the resource has seen 34");
    }
}
