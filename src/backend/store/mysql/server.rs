//! Runs statements on a connection, and decides whether that connection is used again.

use std::{mem::DropGuard, sync::Arc};

use futures::future::BoxFuture;
use sqlx::{Error, Executor, MySql, MySqlConnection};

use super::{
    batch::{Members, Replies},
    denials::Denials,
    error,
    limits::{self, GeneralPermit, KeyGuard, Limits, Priority},
    monitor::Monitor,
    reads,
    role::Role,
    route::Route,
    sql,
    updates::{self, Update},
};
use crate::backend::store::{
    connections::{Checkout, Connections},
    demand::Urgency,
    entry::Stored,
    error::{Result, StoreError},
};

/// The part of the store that its batches share.
pub(super) struct Server {
    pub(super) connections: Connections<MySql>,
    pub(super) limits: Limits,
    pub(super) role: Role,
    pub(super) monitor: Monitor,
    route: Route,
    denials: Denials,
}

impl Server {
    pub(super) fn new(connections: Connections<MySql>, route: Route) -> Self {
        Self {
            connections,
            limits: Limits::new(),
            role: Role::default(),
            monitor: Monitor::default(),
            route,
            denials: Denials::default(),
        }
    }

    /// Waits until an unbatched write may start.
    pub(super) async fn admit_write<'a>(
        &'a self,
        key: &'a str,
        priority: Priority,
    ) -> Result<(GeneralPermit<'a>, KeyGuard<'a>)> {
        match self.limits.write(key, priority).await {
            Some(admission) => Ok(admission),
            None if self.connections.is_congested() => Err(error::congested()),
            None => Err(StoreError::unwritable(
                "earlier writes of this client have not finished; the server is slow, \
                 or another session keeps the tables locked",
            )),
        }
    }

    pub(super) async fn read_batch(
        self: Arc<Self>,
        members: Arc<Members<String>>,
    ) -> Result<Replies<Option<Stored>>> {
        let urgency = limits::ordinary_call();
        let _permit = self.limits.read().await;
        let keys = members.close();
        self.run_with_urgency(urgency, keys, |connection, _, _, keys| {
            Box::pin(async { reads::get(connection, keys).await.map(Ok) })
        })
        .await
    }

    pub(super) async fn update_batch(
        self: Arc<Self>,
        members: Arc<Members<Update>>,
    ) -> Result<Replies<u64>> {
        let _permit = self.limits.update_batch().await;
        let requests = members.close();
        self.monitor.check_not_stalled()?;
        // Any batch may contain renewals.
        self.run_with_urgency(Urgency::High, requests, |connection, _, _, requests| {
            Box::pin(updates::write(connection, requests))
        })
        .await
    }

    /// Like [`run_with_urgency`](Self::run_with_urgency), for a call with a long timeout.
    pub(super) fn run<C: Send + Sync, T>(
        &self,
        context: C,
        statements: impl for<'c> Fn(
            &'c mut MySqlConnection,
            &'c Role,
            Option<&'c Route>,
            &'c C,
        ) -> BoxFuture<'c, sqlx::Result<Result<T>>>,
    ) -> impl Future<Output = Result<T>> {
        self.run_with_urgency(Urgency::Normal, context, statements)
    }

    /// Runs statements on one connection. `context` carries the data that they borrow.
    ///
    /// `statements` returns nested results, which this function flattens. The outer error is a
    /// failure of the connection or a statement. The inner one is a refusal, such as a quarantine
    /// or a read-only server.
    pub(super) async fn run_with_urgency<C: Send + Sync, T>(
        &self,
        urgency: Urgency,
        context: C,
        statements: impl for<'c> Fn(
            &'c mut MySqlConnection,
            &'c Role,
            Option<&'c Route>,
            &'c C,
        ) -> BoxFuture<'c, sqlx::Result<Result<T>>>,
    ) -> Result<T> {
        loop {
            if let Some(output) = self.run_once(urgency, &context, &statements).await? {
                return Ok(output);
            }
        }
    }

    /// Returns `None` if the statements were denied on an outdated connection, which is then closed.
    async fn run_once<C: Send + Sync, T>(
        &self,
        urgency: Urgency,
        context: &C,
        statements: &impl for<'c> Fn(
            &'c mut MySqlConnection,
            &'c Role,
            Option<&'c Route>,
            &'c C,
        ) -> BoxFuture<'c, sqlx::Result<Result<T>>>,
    ) -> Result<Option<T>> {
        // A cancelled call counts as failed too.
        let failure = DropGuard::new((), |()| self.monitor.call_failed());

        // 1. Get a connection, and apply the session settings. Only SQLite separates its connections
        //    into generations.
        let generation = 0;
        let mut checkout =
            self.connections.checkout(generation, urgency).await.map_err(error::of_connection)?;
        if let Err(error) = set_up(&mut checkout).await {
            self.end_failed_setup(checkout, &error).await;
            return Err(error::of_statement(error));
        }

        // 2. Run the statements, unless the server was recently a replica and still is. With `route`,
        //    they can check that a reused connection leads to the same server as a new one would.
        let route = (!checkout.is_new()).then_some(&self.route);
        let result = match self.role.recheck(checkout.connection()).await {
            Ok(Ok(())) => statements(checkout.connection(), &self.role, route, context).await,
            Ok(Err(refusal)) => Ok(Err(refusal)),
            Err(error) => Err(error),
        };

        // 3. Undo the session settings. Without a reply, the connection is closed anyway.
        let has_replied = matches!(result, Ok(_) | Err(Error::Database(_)));
        if has_replied {
            restore_settings_if_borrowed(&mut checkout).await;
        }

        // 4. Keep or close the connection.
        let is_denied = result.as_ref().is_err_and(error::is_denied);
        if is_denied && !checkout.is_new() && self.denials.should_reconnect(&self.route).await {
            if checkout.discard(&self.connections).await {
                return Ok(None);
            }
            return result.map_err(error::of_statement)?.map(Some);
        }
        match &result {
            // A quarantine only delays new locks. The server and the connection are healthy.
            Ok(Ok(_) | Err(StoreError::Quarantined(_))) => {
                DropGuard::dismiss(failure);
                checkout.keep();
            }
            // The server has rejected a statement, but the connection is still usable.
            Err(error @ Error::Database(_)) if !error::needs_new_connection(error) => {
                checkout.keep();
            }
            // After any other refusal or server error, a new connection may reach the primary, or
            // get corrected settings.
            Ok(Err(_)) | Err(Error::Database(_)) => {
                checkout.discard(&self.connections).await;
            }
            // The connection may be broken, and dropping it closes it.
            Err(_) => {}
        }
        result.map_err(error::of_statement)?.map(Some)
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

/// Undoes [`set_up`] on a connection from the application's pool, which may only return there if
/// this succeeds. A private connection keeps its settings.
async fn restore_settings_if_borrowed(checkout: &mut Checkout<'_, MySql>) {
    if let Checkout::Shared(borrowed) = checkout {
        borrowed.is_reusable = borrowed.connection.execute(sql::RETURN).await.is_ok();
    }
}
