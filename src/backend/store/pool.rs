//! Borrows connections from the application's sqlx pool.

use std::{sync::Arc, time::Duration};

use sqlx::{Database, Error, Pool, pool::PoolConnection};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::runtime::{Clock, Moment, Mutex};

/// The shortest time in which the store replaces all of a pool's connections.
const DISCARD_PERIOD: Duration = Duration::from_secs(1);

/// Limits the store to half of the connections, so that its blocked calls cannot starve the application.
pub(super) struct SharedPool<DB: Database> {
    pool: Pool<DB>,
    #[cfg_attr(
        not(feature = "mysql"),
        expect(dead_code, reason = "SQLite runs one statement at a time")
    )]
    pub(super) limit: usize,
    permits: Arc<Semaphore>,
    discards: Mutex<Discards>,
}

/// The budget of the current [`DISCARD_PERIOD`].
#[derive(Default)]
struct Discards {
    until: Moment,
    left: u32,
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
        Self { pool, limit, permits: Arc::new(Semaphore::new(limit)), discards: Mutex::default() }
    }

    /// Whether a healthy connection may be closed now, in the hope that the next reaches another server.
    pub(super) fn may_discard(&self) -> bool {
        let now = Clock::System.now();
        let mut discards = self.discards.lock();
        if now >= discards.until {
            discards.until = now.plus(DISCARD_PERIOD);
            discards.left = self.pool.options().get_max_connections();
        }

        let Some(left) = discards.left.checked_sub(1) else { return false };
        discards.left = left;
        true
    }

    /// Closes the pool's idle connections.
    #[cfg(feature = "sqlite")]
    pub(super) fn discard_idle(&self) {
        for mut connection in (0..self.pool.num_idle()).map_while(|_| self.pool.try_acquire()) {
            connection.close_on_drop();
        }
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
