//! The connections of an SQL store: the application's pool, or a few of its own.
//!
//! A private sqlx pool would report a refused connection as a timeout, ping after every use, and keep
//! the connection of a cancelled call until the server replies, which a failed server never does.

use std::{
    mem,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use sqlx::{ConnectOptions, Connection, Database, Error};
use tokio::time::sleep;

use super::{
    pool::{Borrowed, SharedPool},
    profile::Locality,
};
use crate::runtime::{Clock, Moment, Mutex, lookup_timer::LookupTimer};

/// A connection that has been idle for this long is checked before it is used.
const PING_AFTER: Duration = Duration::from_secs(1);
const CLOSE_AFTER: Duration = Duration::from_secs(10);
/// The interval for checking whether a connection has become idle.
const IDLE_POLL: Duration = Duration::from_millis(2);

type Options<DB> = <<DB as Database>::Connection as Connection>::Options;

pub(super) enum Connections<DB: Database> {
    Shared(SharedPool<DB>),
    Private(Box<Private<DB>>),
}

/// The client limits how many connections are in use.
pub(super) struct Private<DB: Database> {
    options: Options<DB>,
    lookups: LookupTimer,
    /// The most recently used connection is last.
    idle: Mutex<Vec<Idle<DB>>>,
    in_use: AtomicUsize,
}

struct Idle<DB: Database> {
    connection: DB::Connection,
    since: Moment,
    generation: u64,
}

/// A connection in use. Unless it is [kept](Self::keep), a private connection is closed.
pub(super) enum Checkout<'a, DB: Database> {
    Shared(Borrowed<DB>),
    Private(DB::Connection, Loan<'a, DB>),
}

/// Counts a private connection as in use. Unless it is healthy, its drop discards the idle ones.
pub(super) struct Loan<'a, DB: Database> {
    private: &'a Private<DB>,
    generation: u64,
    is_new: bool,
    is_healthy: bool,
}

impl<DB: Database> Connections<DB> {
    pub(super) fn private(options: Options<DB>, lookups: LookupTimer) -> Self {
        let options = options.disable_statement_logging();
        Self::Private(Box::new(Private {
            options,
            lookups,
            idle: Mutex::default(),
            in_use: 0.into(),
        }))
    }

    pub(super) fn locality(&self) -> Locality {
        if matches!(self, Self::Shared(_)) { Locality::Shared } else { Locality::Private }
    }

    /// Borrows a connection from the pool, reuses an idle one, or opens a new one.
    ///
    /// A private connection is only reused for the `generation` for which it was opened. SQLite
    /// passes the ID of its file, so that it never reuses a connection to a replaced file.
    pub(super) async fn checkout(&self, generation: u64) -> Result<Checkout<'_, DB>, Error> {
        let private = match self {
            Self::Shared(pool) => {
                return pool.reserve().await?.acquire().await.map(Checkout::Shared);
            }
            Self::Private(private) => private,
        };
        if let Some(checkout) = private.reuse(generation).await {
            return Ok(checkout);
        }

        // With slow DNS lookups, the call would time out before another connection is open, so it
        // waits for one that is in use.
        while private.lookups.is_slow() && private.is_in_use() {
            // Time another lookup in the background, to detect when DNS has recovered.
            private.lookups.measure();
            sleep(IDLE_POLL).await;
            if let Some(checkout) = private.reuse(generation).await {
                return Ok(checkout);
            }
        }

        let error = match private.open(generation).await {
            Ok(checkout) => return Ok(checkout),
            Err(error) => error,
        };

        // The existing connections may still work, for example at the server's connection limit.
        private.reuse_after_failure(generation, error).await
    }

    pub(super) async fn close(&self) {
        if let Self::Private(private) = self {
            while private.is_in_use() {
                sleep(IDLE_POLL).await;
            }
            let idle = mem::take(&mut *private.idle.lock());
            close_all(idle).await;
        }
    }
}

impl<DB: Database> Private<DB> {
    fn is_in_use(&self) -> bool {
        self.in_use.load(Ordering::SeqCst) > 0
    }

    fn lend(&self, generation: u64) -> Loan<'_, DB> {
        self.in_use.fetch_add(1, Ordering::SeqCst);
        Loan { private: self, generation, is_new: false, is_healthy: false }
    }

    /// Opens a new connection. A failure leaves the idle connections open.
    async fn open(&self, generation: u64) -> Result<Checkout<'_, DB>, Error> {
        // The loan counts the connection as in use, even while it is being opened.
        let mut loan = self.lend(generation);
        loan.is_new = true;
        let connected = self.options.connect().await;
        match connected {
            Ok(connection) => Ok(Checkout::Private(connection, loan)),
            Err(error) => {
                // A loan closes the idle connections when it is dropped, unless it is marked healthy.
                loan.is_healthy = true;
                Err(error)
            }
        }
    }

    /// Takes the most recently used connection if it is alive, and closes those that are long unused.
    async fn reuse(&self, generation: u64) -> Option<Checkout<'_, DB>> {
        let now = Clock::System.now();
        let (Idle { mut connection, since, .. }, loan, unused) = {
            let mut idle = self.idle.lock();
            idle.retain(|idle| idle.generation == generation);
            let latest = idle.pop()?;
            let unused = idle.partition_point(|idle| now.since(idle.since) >= CLOSE_AFTER);
            (latest, self.lend(generation), idle.drain(..unused).collect())
        };
        close_all(unused).await;

        let is_alive = now.since(since) < PING_AFTER || connection.ping().await.is_ok();
        is_alive.then_some(Checkout::Private(connection, loan))
    }

    /// Falls back to an existing connection after a new one has failed with `error`.
    async fn reuse_after_failure(
        &self,
        generation: u64,
        error: Error,
    ) -> Result<Checkout<'_, DB>, Error> {
        // A server at its connection limit refuses new connections but still serves the existing
        // ones, so wait for one of those.
        let is_refused = matches!(error, Error::Database(_));
        loop {
            // Read before `reuse`, so that a connection that is returned in between is not missed.
            let is_any_in_use = self.is_in_use();
            match self.reuse(generation).await {
                Some(checkout) => return Ok(checkout),
                None if is_refused && is_any_in_use => sleep(IDLE_POLL).await,
                None => return Err(error),
            }
        }
    }
}

/// Closes the connections gracefully, so that the server logs no aborted connections.
async fn close_all<DB: Database>(idle: Vec<Idle<DB>>) {
    for Idle { connection, .. } in idle {
        connection.close().await.ok();
    }
}

#[cfg_attr(not(feature = "mysql"), expect(dead_code, reason = "SQLite has no sessions"))]
impl<DB: Database> Checkout<'_, DB> {
    pub(super) fn connection(&mut self) -> &mut DB::Connection {
        match self {
            Self::Shared(borrowed) => &mut borrowed.connection,
            Self::Private(connection, _) => connection,
        }
    }

    pub(super) fn is_new(&self) -> bool {
        matches!(self, Self::Private(_, Loan { is_new: true, .. }))
    }

    /// Makes a private connection available again.
    pub(super) fn keep(self) {
        if let Self::Private(connection, mut loan) = self {
            loan.is_healthy = true;
            let since = Clock::System.now();
            let generation = loan.generation;
            loan.private.idle.lock().push(Idle { connection, since, generation });
        }
    }

    /// Like [`close`](Self::close), but also removes a borrowed connection from its pool, at a limited rate.
    pub(super) async fn discard(mut self, connections: &Connections<DB>) {
        if let (Self::Shared(borrowed), Connections::Shared(pool)) = (&mut self, connections) {
            borrowed.is_reusable = borrowed.is_reusable && !pool.may_discard();
        }
        self.close().await;
    }

    /// Closes a private connection and the idle ones gracefully.
    pub(super) async fn close(self) {
        if let Self::Private(connection, mut loan) = self {
            // Otherwise, dropping the loan would abort a connection that becomes idle meanwhile.
            loan.is_healthy = true;
            let idle = mem::take(&mut *loan.private.idle.lock());
            connection.close().await.ok();
            close_all(idle).await;
        }
    }
}

impl<DB: Database> Drop for Loan<'_, DB> {
    fn drop(&mut self) {
        // The idle connections have probably failed too.
        if !self.is_healthy {
            self.private.idle.lock().clear();
        }
        self.private.in_use.fetch_sub(1, Ordering::SeqCst);
    }
}
