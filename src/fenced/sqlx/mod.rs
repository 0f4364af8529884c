//! Checks fencing tokens inside sqlx transactions. Requires sqlx 0.9.1 or a later 0.9 release.
//!
//! Start each transaction with `begin`. This module's items are for PostgreSQL, and require the `sqlx`
//! feature. The modules `mysql` and `sqlite` require the features of those names. SQLite needs only `check`.
//!
//! `MIGRATION` creates a table with one row per resource. `check` locks that row until the
//! transaction ends, so a concurrent writer blocks in its own check and then sees the committed
//! fence. `fenced::postgres` uses the same table, so both drivers can protect the same resource.

mod error;
#[cfg(feature = "mysql")]
mod open;
#[cfg(feature = "sqlx")]
mod postgres;
#[cfg(feature = "mysql")]
#[cfg_attr(docsrs, doc(cfg(feature = "mysql")))]
pub mod mysql;
#[cfg(feature = "sqlite")]
#[cfg_attr(docsrs, doc(cfg(feature = "sqlite")))]
pub mod sqlite;

pub use self::error::CheckError;
#[cfg(feature = "sqlx")]
#[cfg_attr(docsrs, doc(cfg(feature = "sqlx")))]
pub use self::postgres::{begin, check, exclude_writers};
#[cfg(feature = "sqlx")]
#[cfg_attr(docsrs, doc(cfg(feature = "sqlx")))]
pub use super::sql::{CHECK, MIGRATION};
