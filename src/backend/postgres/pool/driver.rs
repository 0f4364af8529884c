//! Serves one queue on one connection, and replaces that connection when it fails.
//!
//! A driver's [`Role`] is fixed, and determines how it handles a slow transaction:
//!
//! | Role | Calls | Slow transaction |
//! |---|---|---|
//! | `General` | Acquisitions, releases, records | The driver closes the connection at the timeout. |
//! | `Reserved` | Renewals, probes | The calls fail at the timeout, but the connection stays open until its replacement is. |
//!
//! The connection is open or closed, and starts closed. Independently, a [`Cleanup`] is done or pending. A transaction
//! is *in doubt* if it was abandoned or its connection failed, so that the server may still commit it.
//!
//! | Event | Connection | Cleanup |
//! |---|---|---|
//! | A batch or ping starts | Opened, if it was closed | Runs first, if pending |
//! | Connecting fails | Stays closed; after a batch, all queued calls fail | Unchanged |
//! | The transaction commits or rolls back | Stays open | Done, unless the cleanup itself failed |
//! | The transaction is denied | [Replaced](crate::backend::relogin) if a new login succeeds, and the batch is repeated | Unchanged |
//! | The transaction is in doubt | Closed; after a batch, all queued calls fail | Pending |
//! | A renewal or probe is overdue (`Reserved`) | Replaced | Pending |
//! | The server closes the idle connection | Closed | Unchanged |
//!
//! Each transaction carries its queue's [`Label`], an SQL comment. A *cleanup* uses it to find and terminate the
//! abandoned transactions that still wait for a standby.
//!
//! The numbered invariants are those of the [pool](super).

use std::{
    collections::VecDeque,
    future::{pending, ready},
    iter, mem,
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    MAX_BATCH, MAX_RENEWAL_BATCH, PING_INTERVAL, REQUEST_TIMEOUT, RETRY_DELAY, Reply, Request,
    batch::{Limits, await_results, blocked_lock, fail_all, is_in_doubt, is_probe, renewal_limit},
};
use crate::{
    backend::{
        limits::headroom::Headroom,
        postgres::{
            abandoned::{Label, Terminations},
            connection::{Connection, Rows},
            connector::Connector,
        },
        relogin::Relogins,
    },
    runtime::{Clock, Moment, due_after},
    types::NodeFailure,
};

/// How long an idle queue waits before it reconnects to clean up after an abandoned transaction.
const CLEANUP_DELAY: Duration = Duration::from_secs(1);
const MAX_CLEANUP_DELAY: Duration = Duration::from_secs(30);

/// The kind of calls that a driver serves.
#[derive(Clone, Copy)]
pub(super) enum Role {
    General,
    /// Serves the connection for renewals.
    Reserved {
        /// When an overdue renewal last closed the connection.
        interrupted: Option<Instant>,
    },
}

impl Role {
    fn name(self) -> &'static str {
        match self {
            Self::General => "general",
            Self::Reserved { .. } => "renewals",
        }
    }

    fn is_reserved(self) -> bool {
        matches!(self, Self::Reserved { .. })
    }

    fn max_batch(self) -> usize {
        match self {
            Self::General => MAX_BATCH,
            Self::Reserved { .. } => MAX_RENEWAL_BATCH,
        }
    }

    /// How much longer the connection is exempt from interruptions by overdue renewals.
    fn spared_for(self) -> Duration {
        match self {
            Self::Reserved { interrupted: Some(at) } => {
                REQUEST_TIMEOUT.saturating_sub(at.elapsed())
            }
            Self::Reserved { interrupted: None } | Self::General => Duration::ZERO,
        }
    }
}

/// The termination of the queue's abandoned transactions.
#[derive(Clone, Copy, PartialEq)]
enum Cleanup {
    Done,
    /// A transaction of an earlier connection may still be waiting for a standby.
    Pending,
}

pub(super) struct Driver {
    role: Role,
    connector: Arc<Connector>,
    suspected: Arc<Notify>,
    terminations: Arc<Terminations>,
    connection: Option<Connection>,
    pub(super) label: Label,
    cleanup: Cleanup,
    relogins: Relogins,
    inbox: mpsc::UnboundedReceiver<Request>,
    /// Requests that were taken from the inbox but not sent yet.
    queued: VecDeque<Request>,
    clock: Clock,
}

impl Driver {
    pub(super) fn new(
        role: Role,
        inbox: mpsc::UnboundedReceiver<Request>,
        connector: &Arc<Connector>,
        suspected: &Arc<Notify>,
        terminations: &Arc<Terminations>,
        clock: Clock,
    ) -> Self {
        Self {
            role,
            connector: Arc::clone(connector),
            suspected: Arc::clone(suspected),
            terminations: Arc::clone(terminations),
            connection: None,
            label: Label::random(),
            cleanup: Cleanup::Done,
            relogins: Relogins::default(),
            inbox,
            queued: VecDeque::new(),
            clock,
        }
    }

    pub(super) async fn run(mut self) {
        let mut cleanup_delay = CLEANUP_DELAY;
        loop {
            if self.cleanup == Cleanup::Done {
                debug_assert!(!self.label.is_unsettled(), "an unsettled call needs a cleanup");
                cleanup_delay = CLEANUP_DELAY;
            }

            tokio::select! {
                biased;
                () = closed(self.connection.as_mut()) => self.closed_while_idle(),
                () = ready(()), if !self.queued.is_empty() => self.serve_batch().await,
                request = self.inbox.recv() => match request {
                    Some(request) => self.queued.push_back(request),
                    None => return,
                },
                () = sleep(PING_INTERVAL), if self.connection.is_some() => self.ping().await,
                () = sleep(cleanup_delay), if self.cleanup == Cleanup::Pending => {
                    self.ping().await;
                    cleanup_delay = cleanup_delay.saturating_mul(2).min(MAX_CLEANUP_DELAY);
                }
            }
        }
    }

    fn closed_while_idle(&mut self) {
        let role = self.role.name();
        tracing::debug!(node = %self.connector.name(), role, "idle connection was closed");
        self.connection = None;
        self.suspected.notify_one();
    }

    /// Runs an empty transaction, after any pending cleanup.
    async fn ping(&mut self) {
        self.execute(&mut Vec::new()).await.ok();
    }

    fn drain_inbox(&mut self) {
        self.queued.extend(iter::from_fn(|| self.inbox.try_recv().ok()));
    }

    /// Sends the next batch, and answers its calls.
    async fn serve_batch(&mut self) {
        let mut batch = self.next_batch();
        if batch.is_empty() {
            return;
        }

        let is_new_login = self.connection.is_none();
        let mut result = self.execute(&mut batch).await;
        let is_denied = matches!(result, Err(NodeFailure::Unfit { .. }))
            && batch.iter().any(|request| !request.call.is_optional);
        if is_denied && !is_new_login && self.log_in_again().await {
            result = self.execute(&mut batch).await;
        }

        match result {
            Ok((sent, results)) => {
                for (request, rows) in batch.into_iter().zip(results) {
                    if let Some(mut share) = request.share {
                        share.answered();
                    }
                    request.reply_to.send(Ok(Reply { rows, sent, is_repeated: false })).ok();
                }
            }
            Err(failure) => {
                self.suspected.notify_one();
                self.fail_batch(batch, &failure);
                if self.connection.is_none() {
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Returns whether the connection was replaced. The old one stays otherwise, because it may still
    /// be allowed to renew locks.
    async fn log_in_again(&mut self) -> bool {
        if !self.relogins.denied(self.clock.now()) {
            return false;
        }
        let Ok(connection) = self.connector.open().await else { return false };
        tracing::debug!(node = %self.connector.name(), role = self.role.name(), "logged in again after a denial");
        self.connection = Some(connection);
        true
    }

    /// Takes the calls for one transaction from the queue, without those that were cancelled.
    /// Fails the acquisitions for which renewals leave no room.
    fn next_batch(&mut self) -> Vec<Request> {
        self.drain_inbox();
        let candidates = self.queued.iter().take(self.role.max_batch());
        let size = candidates.take_while(|request| request.call.can_batch).count().max(1);

        let mut batch = Vec::with_capacity(size);
        for request in self.queued.drain(..size) {
            if let Some(cause) = request.call.headroom.as_deref().and_then(Headroom::refusal) {
                request.reply_to.send(Err(cause)).ok();
            } else if !request.reply_to.is_closed() && request.call.leave_queue() {
                batch.push(request);
            } else if let Some(share) = request.share {
                share.cancelled();
            }
        }

        // Invariant 1: the sort is stable, so the calls for one lock stay in order.
        batch.sort_by(|a, b| a.call.lock.cmp(&b.call.lock));
        batch
    }

    /// Fails the calls in `batch`, and the queued calls that would fail in the same way.
    fn fail_batch(&mut self, mut batch: Vec<Request>, failure: &NodeFailure) {
        debug_assert!(
            self.role.is_reserved() || !is_in_doubt(failure) || self.connection.is_none(),
            "invariant 4: a timeout closes a general connection"
        );

        self.drain_inbox();
        if self.connection.is_none() {
            // During an outage, each queued batch would otherwise wait for its own timeout.
            batch.extend(self.queued.drain(..));
        } else if let Some(lock) = blocked_lock(&batch, failure) {
            // Each call for this lock would otherwise occupy the connection until its own lock timeout.
            let blocked = self.take_queued(|request| request.call.lock.as_ref() == Some(lock));
            batch.extend(blocked);
        }
        fail_all(batch, failure);
    }

    fn take_queued(&mut self, predicate: impl Fn(&Request) -> bool) -> VecDeque<Request> {
        let (taken, kept) = self.queued.drain(..).partition(predicate);
        self.queued = kept;
        taken
    }

    /// Runs `batch` as one transaction, connecting first if necessary. Returns a time before the transaction
    /// was sent, and the rows of each call.
    ///
    /// Requests that are answered early, because they time out, are removed from `batch`.
    async fn execute(
        &mut self,
        batch: &mut Vec<Request>,
    ) -> Result<(Moment, Vec<Rows>), NodeFailure> {
        self.debug_assert_batch(batch);
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connector.open().await?,
        };

        // The statements cannot borrow from `batch`, which changes during the transaction.
        let sql: Vec<Arc<str>> =
            batch.iter().map(|request| Arc::clone(&request.call.sql)).collect();
        let statements: Vec<&str> = sql.iter().map(|sql| &**sql).collect();
        let limits = Limits::new(batch, &self.queued);
        let sent = self.clock.now();
        if !is_probe(batch) {
            // A call for a lock may leave a commit waiting for a standby. Mark the label,
            // so that a shutdown looks for such a commit.
            self.label.set_unsettled(true);
        }

        // Prepare the work: a pending cleanup, and then the batch. The future cannot borrow `self`,
        // which is needed while it runs. It updates a copy of `cleanup`, which is stored at the end.
        let label = self.label.clone();
        let terminations = Arc::clone(&self.terminations);
        let mut cleanup = self.cleanup;
        let transaction = async {
            if cleanup == Cleanup::Pending {
                label.terminate_waits(&mut connection, &terminations).await?;
                cleanup = Cleanup::Done;
            }
            connection.transact_with(label.as_str(), &statements, |_| ()).await
        };

        // Run the transaction. A renewal must be able to reconnect before its lease expires, so the
        // `Reserved` driver opens a replacement connection once the transaction is overdue. If that
        // connection is ready before the results, the transaction is abandoned and counts as in doubt.
        let can_interrupt = self.role.is_reserved();
        let (results, replacement) = tokio::select! {
            biased;
            results = await_results(transaction, batch, limits.timeout, can_interrupt) => (results, None),
            replacement = self.replace_when_overdue(limits), if can_interrupt => {
                (Err(self.record_interruption()), replacement)
            }
        };
        debug_assert!(
            results.is_err() || cleanup == Cleanup::Done,
            "invariant 6: the cleanup comes first"
        );

        // Keep the connection, unless the server may still be running the transaction on it.
        match &results {
            Err(failure) if is_in_doubt(failure) => {
                let role = self.role.name();
                tracing::debug!(node = %self.connector.name(), role, cause = %failure, "connection abandoned");
                self.set_cleanup(Cleanup::Pending);
                // Without a replacement, the next call of this function reconnects.
                self.connection = replacement;
            }
            Ok(_) | Err(_) => {
                self.set_cleanup(cleanup);
                self.connection = Some(connection);
            }
        }
        Ok((sent, results?))
    }

    fn debug_assert_batch(&self, batch: &[Request]) {
        debug_assert!(
            !self.role.is_reserved() || batch.iter().all(|request| request.call.is_reserved),
            "invariant 2: no general call uses the connection for renewals"
        );
        debug_assert!(
            batch.is_sorted_by_key(|request| &request.call.lock),
            "invariant 3: a batch is sorted by lock name"
        );
        debug_assert!(
            batch.len() == 1 || batch.iter().all(|request| request.call.can_batch),
            "an unbatched call has its own transaction"
        );
    }

    fn set_cleanup(&mut self, cleanup: Cleanup) {
        let previous = mem::replace(&mut self.cleanup, cleanup);
        if cleanup == Cleanup::Pending {
            return;
        }

        self.label.set_unsettled(false);
        if previous == Cleanup::Pending {
            tracing::debug!(node = %self.connector.name(), role = self.role.name(), "connection replaced");
        }
    }

    /// Returns the failure for the calls of the interrupted transaction.
    fn record_interruption(&mut self) -> NodeFailure {
        debug_assert!(self.role.is_reserved(), "a general connection is never interrupted");
        self.role = Role::Reserved { interrupted: Some(Instant::now()) };
        NodeFailure::Disconnected { cause: "closed because a renewal was overdue".to_owned() }
    }

    /// Waits until the transaction in flight is overdue, and opens another connection.
    ///
    /// Returns `None` if the pool is gone.
    async fn replace_when_overdue(&mut self, limits: Limits) -> Option<Connection> {
        let answered = due_after(limits.timeout);
        timeout(limits.replace_after, self.renewal_overdue(limits.renewal)).await.ok();

        tracing::debug!(node = %self.connector.name(), "renewal or probe is overdue; opening another connection");
        self.open_replacement(answered).await
    }

    /// Tries to connect for as long as calls wait, which those in flight do until `answered`.
    ///
    /// Probes receive each failure. Renewals stay queued, because the old connection may still serve them.
    async fn open_replacement(&mut self, answered: Instant) -> Option<Connection> {
        loop {
            let failure = match self.connector.open().await {
                Ok(connection) => return Some(connection),
                Err(failure) => failure,
            };

            self.drain_inbox();
            let probes_and_cancelled = self
                .take_queued(|request| request.call.lock.is_none() || request.reply_to.is_closed());
            fail_all(probes_and_cancelled, &failure);

            sleep(RETRY_DELAY).await;
            if self.queued.is_empty() && answered <= Instant::now() {
                // No call is waiting, so the next attempt waits for one.
                self.queued.push_back(self.inbox.recv().await?);
            }
        }
    }

    /// Resolves after `limit`, or at the first timeout of a renewal that arrives in the meantime.
    async fn renewal_overdue(&mut self, limit: Duration) {
        // If the new connection is slow too, interrupting it again at once would starve the longer leases.
        let earliest = due_after(self.role.spared_for());
        let mut deadline = due_after(limit);
        while let Ok(Some(request)) = timeout_at(deadline.max(earliest), self.inbox.recv()).await {
            deadline = deadline.min(due_after(renewal_limit(&request)));
            self.queued.push_back(request);
        }
    }
}

/// Resolves when the server closes an idle connection.
async fn closed(connection: Option<&mut Connection>) {
    let Some(connection) = connection else { return pending().await };
    while connection.notification().await.is_some() {}
}
