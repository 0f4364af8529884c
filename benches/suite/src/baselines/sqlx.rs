//! A lease table on SQLite or MySQL, with one conditional `UPDATE` to acquire and one to release.

use std::{
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use sqlx::{
    Connection, MySqlConnection, SqliteConnection,
    sqlite::{SqliteConnectOptions, SqliteSynchronous},
};

use crate::error::Failure;

const TABLE: &str = "CREATE TABLE IF NOT EXISTS leases \
    (name VARCHAR(200) PRIMARY KEY, owner BIGINT, expires BIGINT NOT NULL DEFAULT 0)";
const INSERT: &str = "INSERT INTO leases (name) VALUES (?)";
const ACQUIRE: &str = "UPDATE leases SET owner = 1, expires = ? WHERE expires <= ? AND name = ?";
const RELEASE: &str = "UPDATE leases SET expires = 0 WHERE owner = 1 AND name = ?";

enum Database {
    Sqlite(SqliteConnection),
    MySql(MySqlConnection),
}

/// One connection without a pool, for one task.
pub struct LeaseTable {
    database: Database,
    /// The name of the row that this connection locks.
    row: Option<String>,
}

/// Runs a prepared statement on either database, and returns the number of changed rows.
macro_rules! execute {
    ($table:expr, $sql:expr $(, $value:expr)*) => {
        match &mut $table.database {
            Database::Sqlite(connection) => {
                sqlx::query($sql)$(.bind($value))*.execute(connection).await?.rows_affected()
            }
            Database::MySql(connection) => {
                sqlx::query($sql)$(.bind($value))*.execute(connection).await?.rows_affected()
            }
        }
    };
}

impl LeaseTable {
    /// Uses the journal mode and durability of the SQLite store.
    pub async fn sqlite(path: &Path) -> Result<Self, Failure> {
        let options = SqliteConnectOptions::new().filename(path).create_if_missing(true);
        let options = options.synchronous(SqliteSynchronous::Extra);
        Self::new(Database::Sqlite(SqliteConnection::connect_with(&options).await?)).await
    }

    pub async fn mysql(url: &str) -> Result<Self, Failure> {
        Self::new(Database::MySql(MySqlConnection::connect(url).await?)).await
    }

    async fn new(database: Database) -> Result<Self, Failure> {
        let mut table = Self { database, row: None };
        execute!(table, TABLE);
        Ok(table)
    }

    /// Keeps the name of the first call, so that no measured round includes an `INSERT`.
    pub async fn pair(&mut self, name: &str, ttl: Duration) -> Result<(), Failure> {
        if self.row.is_none() {
            execute!(self, INSERT, name);
        }
        let name = self.row.get_or_insert_with(|| name.to_owned()).as_str();

        let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let [expires, now] = [now + ttl, now].map(|time| time.as_millis() as i64);
        let changed = execute!(self, ACQUIRE, expires, now, name) + execute!(self, RELEASE, name);
        if changed == 2 { Ok(()) } else { Err("the lock is held".into()) }
    }
}
