//! Runs queries without preparing them, which saves a round trip each on a new connection.
//!
//! The first probe must fit into the connect timeout. These queries must contain no user text.

use sqlx::{Error, Executor, FromRow, MySql, MySqlConnection, QueryBuilder, mysql::MySqlRow};

/// Returns the last row that the statements select.
pub(super) async fn fetch_optional<T: for<'r> FromRow<'r, MySqlRow>>(
    connection: &mut MySqlConnection,
    statements: &str,
) -> sqlx::Result<Option<T>> {
    let query = QueryBuilder::<MySql>::new(statements);
    connection.fetch_all(query.sql()).await?.last().map(T::from_row).transpose()
}

pub(super) async fn fetch_one<T: for<'r> FromRow<'r, MySqlRow>>(
    connection: &mut MySqlConnection,
    statements: &str,
) -> sqlx::Result<T> {
    fetch_optional(connection, statements).await?.ok_or(Error::RowNotFound)
}
