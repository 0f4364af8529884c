//! Serves one queue on one connection, and replaces that connection when it fails.

use std::{
    collections::VecDeque,
    future::{pending, ready},
    iter,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    MAX_BATCH, MAX_RENEWAL_BATCH, PING_INTERVAL, REQUEST_TIMEOUT, RETRY_DELAY, Reply, Request,
};
use crate::{
    backend::postgres::{
        abandoned::{Label, Terminations},
        connection::{Connection, LOCK_TIMEOUT, Rows},
        connector::Connector,
        sql::Bytea,
    },
    runtime::{Clock, Moment, due_after},
    types::NodeFailure,
};

/// How long an idle queue waits before it reconnects to clean up after an abandoned transaction.
const CLEANUP_DELAY: Duration = Duration::from_secs(1);
const MAX_CLEANUP_DELAY: Duration = Duration::from_secs(30);
/// How long the connection for renewals is spared after a probe has timed out.
const PROBE_GRACE: Duration = Duration::from_secs(4);

pub(super) struct Driver {
    pub(super) connector: Arc<Connector>,
    pub(super) suspected: Arc<Notify>,
    pub(super) terminations: Arc<Terminations>,
    pub(super) connection: Option<Connection>,
    pub(super) label: Label,
    /// Whether a transaction of an earlier connection may still be waiting for a standby.
    pub(super) has_abandoned: bool,
    pub(super) inbox: mpsc::UnboundedReceiver<Request>,
    /// Requests that were taken from the inbox but not sent yet.
    pub(super) queued: VecDeque<Request>,
    pub(super) is_reserved: bool,
    /// When an overdue renewal last closed the connection.
    pub(super) interrupted: Option<Instant>,
    pub(super) clock: Clock,
}

impl Driver {
    pub(super) async fn run(mut self) {
        let mut cleanup_delay = CLEANUP_DELAY;
        loop {
            if !self.has_abandoned {
                cleanup_delay = CLEANUP_DELAY;
            }
            tokio::select! {
                biased;
                () = closed(self.connection.as_mut()) => {
                    self.connection = None;
                    self.suspected.notify_one();
                }
                () = ready(()), if !self.queued.is_empty() => self.serve_batch().await,
                request = self.inbox.recv() => match request {
                    Some(request) => self.queued.push_back(request),
                    None => return,
                },
                () = sleep(PING_INTERVAL), if self.connection.is_some() => self.ping().await,
                () = sleep(cleanup_delay), if self.has_abandoned => {
                    self.ping().await;
                    cleanup_delay = cleanup_delay.saturating_mul(2).min(MAX_CLEANUP_DELAY);
                }
            }
        }
    }

    async fn ping(&mut self) {
        self.execute(&mut Vec::new()).await.ok();
    }

    fn drain_inbox(&mut self) {
        self.queued.extend(iter::from_fn(|| self.inbox.try_recv().ok()));
    }

    async fn serve_batch(&mut self) {
        self.drain_inbox();
        let max = if self.is_reserved { MAX_RENEWAL_BATCH } else { MAX_BATCH };
        let size = self
            .queued
            .iter()
            .take(max)
            .take_while(|request| request.call.can_batch)
            .count()
            .max(1);
        let mut batch: Vec<Request> =
            self.queued.drain(..size).filter(|request| !request.reply_to.is_closed()).collect();
        if batch.is_empty() {
            return;
        }
        batch.sort_by(|a, b| a.call.lock.cmp(&b.call.lock));
        match self.execute(&mut batch).await {
            Ok((sent, results)) => {
                for (request, rows) in batch.into_iter().zip(results) {
                    request.reply_to.send(Ok(Reply { rows, sent, is_repeated: false })).ok();
                }
            }
            Err(failure) => {
                self.suspected.notify_one();
                self.drain_inbox();
                // During an outage, each queued batch would otherwise wait for its own timeout.
                if self.connection.is_none() {
                    batch.extend(self.queued.drain(..));
                } else if let Some(lock) = blocked_lock(&batch, &failure) {
                    // Each call for this lock would otherwise occupy the connection until its own lock timeout.
                    let blocked: VecDeque<Request>;
                    (blocked, self.queued) = self
                        .queued
                        .drain(..)
                        .partition(|request| request.call.lock.as_ref() == Some(lock));
                    batch.extend(blocked);
                }
                for request in batch {
                    request.reply_to.send(Err(failure.clone())).ok();
                }
                if self.connection.is_none() {
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Removes the requests from `batch` that it has already answered.
    async fn execute(
        &mut self,
        batch: &mut Vec<Request>,
    ) -> Result<(Moment, Vec<Rows>), NodeFailure> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connector.open().await?,
        };
        let sql: Vec<Arc<str>> =
            batch.iter().map(|request| Arc::clone(&request.call.sql)).collect();
        let statements: Vec<&str> = sql.iter().map(|sql| &**sql).collect();
        let after =
            batch.iter().map(|request| request.call.timeout).max().unwrap_or(REQUEST_TIMEOUT);
        let sent = self.clock.now();
        let can_interrupt = self.is_reserved;
        let is_probe = batch.iter().all(|request| request.call.lock.is_none());
        let patience = if is_probe { after.saturating_add(PROBE_GRACE) } else { after };
        let limit = batch.iter().chain(&self.queued).map(renewal_limit).min();
        if !is_probe {
            self.label.set_unsettled(true);
        }
        let (label, mut has_abandoned) = (self.label.clone(), self.has_abandoned);
        let terminations = Arc::clone(&self.terminations);
        let transaction = async {
            if has_abandoned {
                label.terminate_waits(&mut connection, &terminations).await?;
                has_abandoned = false;
            }
            connection.transact_with(label.as_str(), &statements, |_| ()).await
        };
        let bounded = async {
            let mut transaction = pin!(transaction);
            match timeout(after, &mut transaction).await {
                Err(_) if can_interrupt => {
                    for request in batch.drain(..) {
                        request.reply_to.send(Err(NodeFailure::Timeout { after })).ok();
                    }
                    transaction.await
                }
                results => results.unwrap_or(Err(NodeFailure::Timeout { after })),
            }
        };
        let replaced = async {
            let answered = due_after(after);
            timeout(patience, self.renewal_overdue(limit.unwrap_or(Duration::MAX))).await.ok();
            self.open_replacement(answered).await
        };
        let (results, replacement) = tokio::select! {
            biased;
            results = bounded => (results, None),
            replacement = replaced, if can_interrupt => {
                self.interrupted = Some(Instant::now());
                let cause = "closed because a renewal was overdue".to_owned();
                (Err(NodeFailure::Disconnected { cause }), replacement)
            }
        };
        let is_in_doubt =
            matches!(results, Err(NodeFailure::Timeout { .. } | NodeFailure::Disconnected { .. }));
        self.has_abandoned = has_abandoned || is_in_doubt;
        if !self.has_abandoned {
            self.label.set_unsettled(false);
        }
        self.connection = replacement.or((!is_in_doubt).then_some(connection));
        Ok((sent, results?))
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
            let others: VecDeque<Request>;
            (self.queued, others) = self
                .queued
                .drain(..)
                .partition(|request| request.call.lock.is_some() && !request.reply_to.is_closed());
            for request in others {
                request.reply_to.send(Err(failure.clone())).ok();
            }
            sleep(RETRY_DELAY).await;
            if self.queued.is_empty() && answered <= Instant::now() {
                self.queued.push_back(self.inbox.recv().await?);
            }
        }
    }

    /// Resolves after `limit`, or at the first timeout of a renewal that arrives in the meantime.
    async fn renewal_overdue(&mut self, limit: Duration) {
        // If the new connection is slow too, interrupting it again at once would starve the longer leases.
        let spared = self
            .interrupted
            .map_or(Duration::ZERO, |at| REQUEST_TIMEOUT.saturating_sub(at.elapsed()));
        let (earliest, mut deadline) = (due_after(spared), due_after(limit));
        while let Ok(Some(request)) = timeout_at(deadline.max(earliest), self.inbox.recv()).await {
            deadline = deadline.min(due_after(renewal_limit(&request)));
            self.queued.push_back(request);
        }
    }
}

/// How long a request on the connection for renewals tolerates a transaction.
fn renewal_limit(Request { call, .. }: &Request) -> Duration {
    if call.lock.is_some() { call.timeout } else { Duration::MAX }
}

/// Returns the lock that another transaction blocks, if the failure of `batch` identifies it.
fn blocked_lock<'a>(batch: &'a [Request], failure: &NodeFailure) -> Option<&'a Bytea> {
    let lock = batch.first()?.call.lock.as_ref()?;
    let is_blocked =
        matches!(failure, NodeFailure::Rejected { message } if message == LOCK_TIMEOUT);
    (is_blocked && batch.iter().all(|request| request.call.lock.as_ref() == Some(lock)))
        .then_some(lock)
}

/// Resolves when the server closes an idle connection.
async fn closed(connection: Option<&mut Connection>) {
    let Some(connection) = connection else { return pending().await };
    while connection.notification().await.is_some() {}
}
