//! Borrows connections from the application's sqlx pool.

use std::sync::Arc;

use sqlx::{Database, Error, Pool, pool::PoolConnection};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits the store to half of the connections, so that its blocked calls cannot starve the application.
pub(super) struct SharedPool<DB: Database> {
    pool: Pool<DB>,
    #[cfg_attr(
        not(feature = "mysql"),
        expect(dead_code, reason = "SQLite runs one statement at a time")
    )]
    pub(super) limit: usize,
    permits: Arc<Semaphore>,
}

/// A permit to acquire one connection.
pub(super) struct Reservation<DB: Database> {
    pool: Pool<DB>,
    permit: OwnedSemaphorePermit,
}

pub(super) struct Borrowed<DB: Database> {
    pub(super) connection: PoolConnection<DB>,
    /// Whether the application may use the connection again. Otherwise, it is closed on drop.
    pub(super) is_reusable: bool,
    _permit: OwnedSemaphorePermit,
}

impl<DB: Database> SharedPool<DB> {
    pub(super) fn new(pool: Pool<DB>) -> Self {
        let half = (pool.options().get_max_connections() / 2).clamp(1, 1_024);
        let limit = half.try_into().unwrap_or(1);
        Self { pool, limit, permits: Arc::new(Semaphore::new(limit)) }
    }

    pub(super) async fn reserve(&self) -> Result<Reservation<DB>, Error> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        Ok(Reservation { pool: self.pool.clone(), permit: permit.map_err(|_| Error::PoolClosed)? })
    }
}

impl<DB: Database> Reservation<DB> {
    /// If this is cancelled while sqlx tests an idle connection, that connection is closed.
    pub(super) async fn acquire(self) -> Result<Borrowed<DB>, Error> {
        let connection = self.pool.acquire().await?;
        Ok(Borrowed { connection, is_reusable: true, _permit: self.permit })
    }
}

impl<DB: Database> Drop for Borrowed<DB> {
    fn drop(&mut self) {
        if !self.is_reusable {
            self.connection.close_on_drop();
        }
    }
}
