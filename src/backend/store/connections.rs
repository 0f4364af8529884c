//! The connections of an SQL store: the application's pool, or a few of its own.

use sqlx::{Database, Error};

use super::{
    demand::Urgency,
    pool::{Borrowed, SharedPool},
    private::{Connect, Loan, Private},
    profile::Locality,
};
use crate::runtime::lookup_timer::LookupTimer;

pub(super) enum Connections<DB: Database> {
    Shared(SharedPool<DB>),
    Private(Private<DB>),
}

/// A connection in use. Unless it is [kept](Self::keep), a private connection is closed.
pub(super) enum Checkout<'a, DB: Database> {
    Shared(Borrowed<DB>),
    Private(DB::Connection, Loan<'a, DB>),
}

impl<DB: Database> Connections<DB> {
    pub(super) fn private(connect: Connect<DB>, lookups: LookupTimer) -> Self {
        Self::Private(Private::new(connect, lookups))
    }

    pub(super) fn locality(&self) -> Locality {
        if matches!(self, Self::Shared(_)) { Locality::Shared } else { Locality::Private }
    }

    #[cfg_attr(not(feature = "mysql"), expect(dead_code, reason = "SQLite refuses no call"))]
    pub(super) fn is_congested(&self) -> bool {
        matches!(self, Self::Private(private) if private.is_congested())
    }

    /// Borrows a connection from the pool, or waits for a private one.
    ///
    /// A private connection is only reused for the `generation` for which it was opened. SQLite
    /// passes the ID of its file, so that it never reuses a connection to a replaced file.
    pub(super) async fn checkout(
        &self,
        generation: u64,
        urgency: Urgency,
    ) -> Result<Checkout<'_, DB>, Error> {
        match self {
            Self::Shared(pool) => pool.reserve().await?.acquire().await.map(Checkout::Shared),
            Self::Private(private) => {
                let (connection, loan) = private.checkout(generation, urgency).await?;
                Ok(Checkout::Private(connection, loan))
            }
        }
    }

    pub(super) async fn close(&self) {
        if let Self::Private(private) = self {
            private.close().await;
        }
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
        if let Self::Private(connection, loan) = self {
            loan.keep(connection);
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
        if let Self::Private(connection, loan) = self {
            loan.close(connection).await;
        }
    }
}
