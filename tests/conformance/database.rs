//! PostgreSQL as a store.

use std::time::Duration;

use quorumlock::{Locker, LockerBuilder, POSTGRES_SCHEMA};

use crate::{
    stores::{Action, Store},
    support::postgres::{Postgres, pgbouncer::PgBouncer},
};

pub(crate) struct Database {
    pooler: Option<PgBouncer>,
    server: Postgres,
}

impl Database {
    /// Waiters receive notifications.
    pub(crate) fn direct() -> Self {
        let server = Postgres::with_settings(&[
            "max_connections=250",
            "default_transaction_isolation=serializable",
        ]);
        server.sql(POSTGRES_SCHEMA);
        // The quarantine would outlast the cases. `tests/postgres` covers it.
        server.sql("UPDATE quorumlock.settings SET trust_durability = true");
        Self { pooler: None, server }
    }

    /// Waiters poll through `PgBouncer`.
    pub(crate) fn pooled() -> Self {
        let Self { server, .. } = Self::direct();
        Self { pooler: Some(PgBouncer::start(&server)), server }
    }
}

impl Store for Database {
    fn builder(&self) -> LockerBuilder {
        match &self.pooler {
            Some(pooler) => Locker::builder().urls(&pooler.url()),
            None => Locker::builder().urls(&self.server.tcp_url()).listen_url(self.server.url()),
        }
    }

    fn nodes(&self) -> usize {
        1
    }

    fn apply(&self, _: usize, action: Action) {
        match action {
            Action::Freeze => self.server.freeze(),
            Action::Thaw => self.server.thaw(),
            Action::Kill => self.server.crash(),
            Action::Start => self.server.restart(),
        }
    }

    fn maintain(&self, _: usize) {
        self.server.restart();
    }

    fn maintenance_ttl(&self) -> Duration {
        Duration::from_secs(6)
    }
}
