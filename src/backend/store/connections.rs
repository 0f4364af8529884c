//! The connections of an SQL store: the application's pool, or a few of its own.
//!
//! A private sqlx pool would report a refused connection as a timeout, ping after every use, and keep
//! the connection of a cancelled call until the server replies, which a failed server never does.
//!
//! While DNS lookups are slow, a call would time out before its own connection is open. Calls then
//! [share](Private::wait_for_connection) the existing connections, and open more in the background.

use std::{
    mem,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use futures::future::BoxFuture;
use sqlx::{Connection, Database, Error};
use tokio::time::sleep;

use super::{
    attempts::Attempts,
    pool::{Borrowed, SharedPool},
    profile::Locality,
};
use crate::runtime::{Clock, Moment, Mutex, lookup_timer::LookupTimer};

/// A connection that has been idle for this long is checked before it is used.
const PING_AFTER: Duration = Duration::from_secs(1);
const CLOSE_AFTER: Duration = Duration::from_secs(10);
/// The interval for checking whether a connection has become idle.
const IDLE_POLL: Duration = Duration::from_millis(2);
/// A shorter wait for a connection does not justify another slow lookup.
const OPEN_AFTER: Duration = Duration::from_millis(250);
/// A call that has waited this long may time out during its statement, which closes the connection.
const LATE_AFTER: Duration = Duration::from_secs(2);

/// Opens a new connection.
pub(super) type Connect<DB> =
    Box<dyn Fn() -> BoxFuture<'static, Result<<DB as Database>::Connection, Error>> + Send + Sync>;

pub(super) enum Connections<DB: Database> {
    Shared(SharedPool<DB>),
    Private(Box<Private<DB>>),
}

/// Orders the calls that wait for a private connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    Normal,
    /// Renewals and probes.
    High,
}

/// The client limits how many connections are in use.
pub(super) struct Private<DB: Database> {
    connect: Connect<DB>,
    lookups: LookupTimer,
    /// The most recently used connection is last.
    idle: Mutex<Vec<Idle<DB>>>,
    in_use: AtomicUsize,
    opening: Attempts<Result<Idle<DB>, Error>>,
    /// The number of calls that wait for a connection.
    waiting: AtomicUsize,
    /// How many of those have [`Urgency::High`].
    waiting_urgently: AtomicUsize,
}

/// Increments a counter until it is dropped.
struct Counted<'a>(&'a AtomicUsize);

struct Idle<DB: Database> {
    connection: DB::Connection,
    since: Moment,
    generation: u64,
    /// Whether it was opened in the background, and has not been used yet.
    is_new: bool,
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
    pub(super) fn private(connect: Connect<DB>, lookups: LookupTimer) -> Self {
        Self::Private(Box::new(Private {
            connect,
            lookups,
            idle: Mutex::default(),
            in_use: 0.into(),
            opening: Attempts::new(),
            waiting: 0.into(),
            waiting_urgently: 0.into(),
        }))
    }

    pub(super) fn locality(&self) -> Locality {
        if matches!(self, Self::Shared(_)) { Locality::Shared } else { Locality::Private }
    }

    /// Borrows a connection from the pool, reuses an idle one, or opens a new one.
    ///
    /// A private connection is only reused for the `generation` for which it was opened. SQLite
    /// passes the ID of its file, so that it never reuses a connection to a replaced file.
    pub(super) async fn checkout(
        &self,
        generation: u64,
        urgency: Urgency,
    ) -> Result<Checkout<'_, DB>, Error> {
        let private = match self {
            Self::Shared(pool) => {
                return pool.reserve().await?.acquire().await.map(Checkout::Shared);
            }
            Self::Private(private) => private,
        };

        // The failure of an earlier attempt may no longer apply.
        private.collect_opened().ok();
        if let Some(checkout) = private.wait_for_connection(generation, urgency).await? {
            return Ok(checkout);
        }
        if let Some(checkout) = private.reuse(generation).await {
            return Ok(checkout);
        }

        // Attempts from a period of slow lookups could otherwise exceed the limit on connections.
        private.opening.abort();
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
            private.collect_opened().ok();
            private.opening.abort();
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

    /// Opens a new connection. A failure or a cancellation leaves the idle connections open.
    async fn open(&self, generation: u64) -> Result<Checkout<'_, DB>, Error> {
        // The loan counts the connection as in use, even while it is being opened. It closes the idle
        // connections when it is dropped, unless it is marked healthy.
        let mut loan = self.lend(generation);
        loan.is_new = true;
        loan.is_healthy = true;
        let connection = self.lookups.measure_if_overdue((self.connect)()).await?;
        loan.is_healthy = false;
        Ok(Checkout::Private(connection, loan))
    }

    /// Waits for an idle connection while lookups are slow, and opens one in the background.
    ///
    /// Returns `None` if lookups are not slow, or no connection is in use or being opened.
    async fn wait_for_connection(
        &self,
        generation: u64,
        urgency: Urgency,
    ) -> Result<Option<Checkout<'_, DB>>, Error> {
        let started = Clock::System.now();
        let mut has_started_attempt = false;
        while self.lookups.is_slow() {
            let opened = self.collect_opened();
            let waited = Clock::System.now().since(started);
            if self.may_take_idle(urgency, waited) {
                // Read before `reuse`, so that a connection that is returned in between is not missed.
                let is_any_in_use = self.is_in_use();
                if let Some(checkout) = self.reuse(generation).await {
                    return Ok(Some(checkout));
                }

                // A failed attempt matters only if no existing connection can serve the call.
                if !is_any_in_use {
                    opened?;
                    if self.opening.count() == 0 {
                        break;
                    }
                }
            }

            let _waiting = Counted::new(&self.waiting);
            let _urgent = (urgency == Urgency::High).then(|| Counted::new(&self.waiting_urgently));
            if !has_started_attempt && waited >= OPEN_AFTER && self.has_too_few_connections() {
                self.open_in_background(generation);
                has_started_attempt = true;
            }

            // Time another lookup in the background, to detect when DNS has recovered.
            self.lookups.measure();
            sleep(IDLE_POLL).await;
        }
        Ok(None)
    }

    /// Urgent calls go first. Until more connections are open, a late call also leaves them the last one.
    fn may_take_idle(&self, urgency: Urgency, waited: Duration) -> bool {
        if urgency == Urgency::High {
            return true;
        }
        if self.waiting_urgently.load(Ordering::SeqCst) > 0 {
            return false;
        }
        waited < LATE_AFTER || self.opening.count() == 0 || self.idle.lock().len() > 1
    }

    /// Each waiting call is entitled to one connection, so the client's limit also covers the attempts.
    fn has_too_few_connections(&self) -> bool {
        let idle = self.idle.lock().len();
        idle.saturating_add(self.opening.count()) < self.waiting.load(Ordering::SeqCst)
    }

    fn open_in_background(&self, generation: u64) {
        let connecting = (self.connect)();
        self.opening.start(async move {
            let connection = connecting.await?;
            Ok(Idle { connection, since: Clock::System.now(), generation, is_new: true })
        });
    }

    /// Makes the connections that were opened in the background idle. Fails if any attempt has.
    fn collect_opened(&self) -> Result<(), Error> {
        let mut outcome = Ok(());
        for result in self.opening.take_results() {
            match result {
                Ok(opened) => {
                    let mut idle = self.idle.lock();
                    let position = idle.partition_point(|other| other.since <= opened.since);
                    idle.insert(position, opened);
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Takes the most recently used connection if it is alive, and closes those that are long unused.
    async fn reuse(&self, generation: u64) -> Option<Checkout<'_, DB>> {
        let now = Clock::System.now();
        let (Idle { mut connection, since, is_new, .. }, mut loan, unused) = {
            let mut idle = self.idle.lock();
            idle.retain(|idle| idle.generation == generation);
            let latest = idle.pop()?;
            let unused = idle.partition_point(|idle| now.since(idle.since) >= CLOSE_AFTER);
            (latest, self.lend(generation), idle.drain(..unused).collect())
        };
        loan.is_new = is_new;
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
            loan.private.idle.lock().push(Idle { connection, since, generation, is_new: false });
        }
    }

    /// Like [`close`](Self::close), but also removes a borrowed connection from its pool, at a limited rate.
    /// Returns whether the connection is gone.
    pub(super) async fn discard(mut self, connections: &Connections<DB>) -> bool {
        let mut is_gone = true;
        if let (Self::Shared(borrowed), Connections::Shared(pool)) = (&mut self, connections) {
            borrowed.is_reusable = borrowed.is_reusable && !pool.may_discard();
            is_gone = !borrowed.is_reusable;
        }
        self.close().await;
        is_gone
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

impl<'a> Counted<'a> {
    fn new(counter: &'a AtomicUsize) -> Self {
        counter.fetch_add(1, Ordering::SeqCst);
        Self(counter)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
