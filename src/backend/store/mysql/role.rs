//! Checks that a connection leads to the primary.
//!
//! A replica is writable by default, and no variable identifies it, so a statement cannot check this
//! itself. Statements instead require a current state row, which names a server that has passed
//! [`Role::check`]. On any other server, each call makes that check again.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use sqlx::{Column, Executor, MySqlConnection, Row, mysql::MySqlRow};

use super::{error::is_unsupported_or_denied, sql, text};
use crate::{
    backend::store::error::{Result, StoreError},
    runtime::{Clock, Moment, Mutex},
};

/// How long every call checks the role after a replica was found. Other connections may lead to it too.
const RECHECK_FOR: Duration = Duration::from_mins(1);
const REPLICA: &str = "the server is a running replica, where locks would not exclude the primary's \
    clients; connect to the primary, or if this is the primary in circular replication, add \
    allow-replica=true to the URL or call MySqlStore::allow_replica";
const UNCHECKED: &str = "cannot rule out that the server is a replica, which would allow two holders; \
    grant REPLICATION CLIENT, or SLAVE MONITOR on MariaDB, or ignore this if every replica sets read_only";

#[derive(Default)]
pub(super) struct Role {
    pub(super) allows_replica: AtomicBool,
    /// The end of [`RECHECK_FOR`]. A former primary's state row can still be current.
    recheck_until: Mutex<Moment>,
}

impl Role {
    /// Refuses a read-only server or a running replica. Returns a warning if the latter is unknown.
    pub(super) async fn check(
        &self,
        connection: &mut MySqlConnection,
    ) -> sqlx::Result<Result<Option<&'static str>>> {
        let row = text::fetch_one(connection, sql::ROLE).await?;
        self.check_row(connection, row).await
    }

    /// Like [`check`](Self::check), for a caller that has just read the columns of [`sql::ROLE`].
    pub(super) async fn check_row(
        &self,
        connection: &mut MySqlConnection,
        (is_primary, is_mariadb): (i64, i64),
    ) -> sqlx::Result<Result<Option<&'static str>>> {
        if is_primary == 0 {
            let cause = "the server is read-only; connect to the primary";
            return Ok(Err(StoreError::unwritable(cause)));
        }
        if self.allows_replica.load(Ordering::Relaxed) {
            return Ok(Ok(None));
        }

        let queries = if is_mariadb == 0 { sql::MYSQL_CHANNELS } else { sql::MARIADB_CHANNELS };
        Ok(match is_replicating(connection, queries).await? {
            Some(true) => {
                *self.recheck_until.lock() = Clock::System.now().plus(RECHECK_FOR);
                Err(StoreError::rejected(REPLICA))
            }
            Some(false) => Ok(None),
            None => Ok(Some(UNCHECKED)),
        })
    }

    /// Repeats the check if a recent one found a replica.
    pub(super) async fn recheck(
        &self,
        connection: &mut MySqlConnection,
    ) -> sqlx::Result<Result<()>> {
        let is_due = Clock::System.now() < *self.recheck_until.lock();
        if is_due {
            return Ok(self.check(connection).await?.map(drop));
        }
        Ok(Ok(()))
    }
}

/// Uses the first query that the server allows. Returns `None` if it allows none that is conclusive.
async fn is_replicating(
    connection: &mut MySqlConnection,
    queries: [&'static str; 2],
) -> sqlx::Result<Option<bool>> {
    for query in queries {
        match connection.fetch_all(query).await {
            Err(error) if is_unsupported_or_denied(&error) => {}
            channels => {
                let is_running = channels?.iter().any(has_running_thread);
                // That query misses a replica whose applier is stopped.
                let is_conclusive = is_running || query != sql::MARIADB_APPLIERS;
                return Ok(is_conclusive.then_some(is_running));
            }
        }
    }
    Ok(None)
}

/// A thread that is still connecting to its source counts as running.
fn has_running_thread(channel: &MySqlRow) -> bool {
    let mut threads = channel.columns().iter().filter(|column| column.name().ends_with("_Running"));
    threads
        .any(|thread| !matches!(channel.try_get_unchecked::<&[u8], _>(thread.ordinal()), Ok(b"No")))
}
