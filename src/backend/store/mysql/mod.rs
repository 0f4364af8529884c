//! Locks on MySQL and MariaDB. `sql.rs` explains how versions and quarantines work.

#[rustfmt::skip]
mod sql;
mod text;
mod error;
mod route;
mod role;
mod lead;
mod state;
mod state_row;
mod entries;
mod monitor;
pub(crate) mod url;
#[cfg(feature = "cli")]
pub(crate) mod admit;

use std::{fmt, sync::Arc};

use futures::future::BoxFuture;
use sqlx::{Error, Executor, MySql, MySqlConnection, MySqlPool, mysql::MySqlConnectOptions};
use tokio::time::sleep;

use self::{monitor::Monitor, role::Role, route::Route};
use super::{
    connections::{Checkout, Connections},
    contract::Store,
    entry::{Entry, Stored},
    error::{Result, StoreError},
    pool::SharedPool,
    profile::{Health, Probe, Profile},
    row::SWEEP_PAUSE,
};
use crate::runtime::lookup_timer::LookupTimer;

const CONCURRENCY: usize = 3;

/// Locks on MySQL or MariaDB. Requires the `mysql` feature.
///
/// `Locker::open("mysql://user:password@host/database")` is the same as [`MySqlStore::open`]. The
/// first client creates [two tables](Self::SCHEMA).
///
/// After a restart or failover, held locks are renewed, but no new lock is granted for the longest TTL
/// in use. All clients must connect to the same primary. A read-only server or a running replica is
/// neither read nor written.
///
/// A missing privilege makes `connect` fail before it changes anything.
///
/// # Replicas
///
/// Clients, including those that only inspect, refuse a server that has `read_only` or
/// `innodb_read_only` set, or whose replication is running. They close such a connection, even one
/// from the application's pool, so that later calls reach the new primary after a failover.
///
/// | Server | Privilege for the check | Without the privilege |
/// |---|---|---|
/// | MySQL | `REPLICATION CLIENT` | No writable replica is detected, and `doctor` warns of it. |
/// | MariaDB | `SLAVE MONITOR` | A replica is detected only while its SQL thread runs, and `doctor` warns of it. Each check, normally one in 5 s, adds to `Access_denied_errors`. |
///
/// A writable replica whose replication is stopped counts as promoted. A writable primary that
/// starts to replicate is used until a probe reaches it. That takes up to 5 s, or longer if a pool
/// has connections to both servers. A pooled connection to it that stays unused for the next 60 s
/// is trusted again.
///
/// Behind a proxy for Galera, a client whose connections stay on the old node reconnects once
/// another client has used the new one, provided that a new connection answers within 1 s.
/// Otherwise, it starts another quarantine.
///
/// # Restarts and restores
///
/// After a restart, the quarantine counts from the server's start. Clients record their `ttl` and
/// explicit `max_ttl` when they connect, and any longer TTL before its first use.
///
/// A backup that locks the tables blocks all renewals, including those of a lock that protects the
/// backup itself.
///
/// Clients detect a restored dump by the tables' creation time, within 5 s. During a restore,
/// running clients leave missing tables alone for 10 s, but a new process creates them, which makes
/// the restore fail.
///
/// # Examples
///
/// ```no_run
/// # async fn example(pool: sqlx::MySqlPool) -> Result<(), quorumlock::ConnectError> {
/// use quorumlock::{Locker, store::MySqlStore};
///
/// // Takes the pool's settings, but none of its connections.
/// let store = MySqlStore::open(&pool.connect_options());
/// let locker = Locker::builder().store(store).connect().await?;
/// # Ok(())
/// # }
/// ```
pub struct MySqlStore {
    connections: Connections<MySql>,
    name: String,
    lookups: LookupTimer,
    role: Role,
    route: Route,
    monitor: Monitor,
}

impl MySqlStore {
    /// The SQL that creates the tables, for applications that use migrations.
    pub const SCHEMA: &str = monitor::SCHEMA;

    /// Uses connections of its own: one while idle, and up to 17 under load. Nothing is opened before
    /// the first call.
    ///
    /// Pass `&pool.connect_options()` to reuse the settings of the application's pool. The server
    /// may count a connection as aborted if a call times out, the account has used up its query
    /// limit, or the client is dropped without `shutdown`.
    #[must_use]
    pub fn open(options: &MySqlConnectOptions) -> Self {
        let lookups = lookup_timer(options);
        let connections = Connections::private(options.clone(), lookups.clone());
        Self::new(connections, Route::Fixed(Arc::new(options.clone())), lookups)
    }

    /// Uses up to half of the application's pool, on the application's runtime.
    ///
    /// Renewals then wait while the pool is exhausted or that runtime is blocked, so a busy
    /// application can lose its locks. Prefer [`open`](Self::open).
    ///
    /// - A pool with one connection is used in full.
    /// - With fewer than 8 connections, acquisitions run one at a time, so a blocked row can make
    ///   unrelated ones fail.
    /// - With fewer than 4, one unanswered renewal blocks all other calls for up to 30 s. A slow
    ///   health check also blocks renewals, so a round trip of 100 ms or more can lose locks.
    /// - If the idle connections stop answering, each timeout discards only one, so a pool with 16
    ///   or more can lose its locks.
    ///
    /// Each call shortens the session's lock timeouts, turns off `sql_safe_updates` and then
    /// restores these settings, which takes two more round trips.
    #[must_use]
    pub fn from_pool(pool: MySqlPool) -> Self {
        let lookups = lookup_timer(&pool.connect_options());
        Self::new(Connections::Shared(SharedPool::new(pool.clone())), Route::Pool(pool), lookups)
    }

    /// Accepts a writable server that replicates from another one, as a primary does in circular
    /// replication. The URL parameter `allow-replica=true` has the same effect.
    ///
    /// By default, such a server is refused, provided that the account can detect it. If clients
    /// connect to different servers, a lock can have two holders, and replication can stop.
    #[must_use]
    pub fn allow_replica(mut self) -> Self {
        self.role.allows_replica = true;
        self
    }

    fn new(connections: Connections<MySql>, route: Route, lookups: LookupTimer) -> Self {
        let options = route.options();
        let name = match options.get_socket() {
            Some(path) => path.display().to_string(),
            None => format!("{}:{}", options.get_host(), options.get_port()),
        };
        Self {
            connections,
            name,
            lookups,
            role: Role::default(),
            route,
            monitor: Monitor::default(),
        }
    }

    /// Runs statements on one connection. `context` carries the data that they borrow.
    ///
    /// `statements` returns nested results, which this function flattens. The outer error is a
    /// failure of the connection or a statement. The inner one is a refusal, such as a quarantine
    /// or a read-only server.
    async fn run<C: Send + Sync, T>(
        &self,
        context: C,
        statements: impl for<'c> FnOnce(
            &'c mut MySqlConnection,
            &'c Role,
            Option<&'c Route>,
            &'c C,
        ) -> BoxFuture<'c, sqlx::Result<Result<T>>>,
    ) -> Result<T> {
        let call = self.monitor.begin_call();
        // All MySQL connections belong to one generation.
        let generation = 0;
        let mut checkout =
            self.connections.checkout(generation).await.map_err(error::of_connection)?;
        if let Err(error) = set_up(&mut checkout).await {
            self.end_failed_setup(checkout, &error).await;
            return Err(error::of_statement(error));
        }

        // `route` detects a connection that a proxy has left on a server that it no longer selects.
        // A new connection needs no such check.
        let route = (!checkout.is_new()).then_some(&self.route);
        let result = match self.role.recheck(checkout.connection()).await {
            Ok(Ok(())) => statements(checkout.connection(), &self.role, route, &context).await,
            Ok(Err(refusal)) => Ok(Err(refusal)),
            Err(error) => Err(error),
        };

        // A connection only returns to the application's pool once its session settings are
        // restored.
        if let Checkout::Shared(borrowed) = &mut checkout {
            let has_replied = matches!(result, Ok(_) | Err(Error::Database(_)));
            if has_replied {
                borrowed.is_reusable = borrowed.connection.execute(sql::RETURN).await.is_ok();
            }
        }

        match &result {
            Ok(Ok(_) | Err(StoreError::Quarantined(_))) => {
                call.succeeded();
                checkout.keep();
            }
            Err(error @ Error::Database(_)) if !error::needs_new_connection(error) => {
                checkout.keep();
            }
            // A new connection may reach the primary, or get corrected settings.
            Ok(Err(_)) | Err(Error::Database(_)) => checkout.discard(&self.connections).await,
            // The connection may be broken, and dropping it closes it.
            Err(_) => {}
        }
        result.map_err(error::of_statement)?
    }

    /// Disposes of a connection on which [`set_up`] has failed.
    async fn end_failed_setup(&self, checkout: Checkout<'_, MySql>, error: &Error) {
        // A private connection without its settings must not be reused, so both calls close it.
        // Only `discard` can also remove a borrowed one from the application's pool. If the
        // server has not replied, dropping `checkout` closes the connection.
        if error::needs_new_connection(error) {
            checkout.discard(&self.connections).await;
        } else if matches!(error, Error::Database(_)) {
            checkout.close().await;
        }
    }
}

fn lookup_timer(options: &MySqlConnectOptions) -> LookupTimer {
    match options.get_socket() {
        Some(_) => LookupTimer::default(),
        None => LookupTimer::new(options.get_host()),
    }
}

/// Limits the session's waits for locks. A borrowed connection is closed unless the call completes,
/// because the application would otherwise inherit these limits and any unread replies.
async fn set_up(checkout: &mut Checkout<'_, MySql>) -> sqlx::Result<()> {
    if let Checkout::Shared(borrowed) = checkout {
        borrowed.is_reusable = false;
        let result = borrowed.connection.execute(sql::BORROW).await;
        borrowed.is_reusable = matches!(result, Err(Error::Database(_)));
        return result.map(drop);
    }
    if checkout.is_new() {
        checkout.connection().execute(sql::SETUP).await?;
    }
    Ok(())
}

impl Store for MySqlStore {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        let notes = self.monitor.notes();
        self.run(key, |connection, role, _, key| {
            Box::pin(entries::get(connection, role, key, notes))
        })
        .await
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        self.monitor.check_not_stalled()?;
        self.run((key, expected, entry), |connection, role, route, put| {
            Box::pin(entries::write(connection, role, route, *put))
        })
        .await
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        self.monitor.check_not_stalled()?;
        self.run(key, |connection, role, _, key| {
            Box::pin(entries::delete(connection, role, key, expected))
        })
        .await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        self.run(prefix, |connection, role, _, prefix| {
            Box::pin(entries::list(connection, role, prefix))
        })
        .await
    }

    async fn sweep(&self, _: &str) -> Result<()> {
        self.monitor.check_not_stalled()?;
        while self
            .run((), |connection, role, _, ()| Box::pin(entries::sweep(connection, role)))
            .await?
        {
            sleep(SWEEP_PAUSE).await;
        }
        Ok(())
    }

    async fn probe(&self, probe: &Probe) -> Result<Health> {
        let context = (&self.monitor, probe);
        let probed = self.run(context, |connection, role, route, (monitor, probe)| {
            Box::pin(monitor.probe(connection, role, route, probe))
        });
        match probed.await {
            // An account that may only read can still inspect.
            Err(StoreError::Rejected(cause))
                if probe.is_read_only && self.get("").await.is_ok() =>
            {
                Err(StoreError::Unwritable(cause))
            }
            result => result,
        }
    }

    fn profile(&self) -> Profile {
        let concurrency = match &self.connections {
            // Blocked acquisitions and releases must not queue ahead of renewals.
            Connections::Shared(pool) => (pool.limit / 2).clamp(1, CONCURRENCY),
            Connections::Private(_) => CONCURRENCY,
        };
        Profile {
            concurrency,
            inserts_first: true,
            locality: self.connections.locality(),
            lookups: self.lookups.clone(),
            ..Profile::new(&self.name)
        }
    }

    async fn close(&self) {
        self.connections.close().await;
    }
}

impl fmt::Debug for MySqlStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MySqlStore").field("server", &self.name).finish_non_exhaustive()
    }
}
