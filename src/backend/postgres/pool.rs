//! A client's private connections, each with a queue and one transaction in flight.
//!
//! Invariants:
//!
//! 1. Calls for one lock use one connection, in order, so a release follows the acquisition that it cleans up.
//! 2. Renewals have their own connection, on which no statement waits for a lock's row.
//! 3. Queued calls share a transaction. They are sorted by lock name, so transactions cannot deadlock.
//! 4. A connection is closed after a timeout, so that later calls do not queue behind an abandoned one.
//! 5. A renewal's timeout also limits the transaction that it shares or waits for, so that it can reconnect in time.
//! 6. A new connection first ends the replication wait of the one that it replaces, so backends do not accumulate.
//! 7. A probe that times out closes its connection only later, because renewals may be unable to open a slow one.

use std::{
    collections::VecDeque,
    future::{pending, ready},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    iter,
    pin::pin,
    str::FromStr,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    abandoned::{Label, Terminations},
    connection::{Connection, LOCK_TIMEOUT, Rows},
    connector::Connector,
    pause::Pause,
    sql::Bytea,
};
use crate::{
    backend::{
        capacity::{Class, InFlight, Permit},
        leased::health::unavailable,
    },
    runtime::clock::{Clock, Moment, due_after},
    types::{
        error::AcquireError,
        node::{NodeFailure, NodeName, Outcome},
        report::{NodeReport, NodeReports},
    },
};

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Keeps proxies and NAT gateways from dropping an idle connection.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(15);
/// How long an idle queue waits before it reconnects to clean up after an abandoned transaction.
const CLEANUP_DELAY: Duration = Duration::from_secs(1);
const MAX_CLEANUP_DELAY: Duration = Duration::from_secs(30);
/// How long the connection for renewals stays open after a probe has timed out.
const PROBE_GRACE: Duration = Duration::from_secs(4);
/// A batch's replies must fit in the socket buffers, or a frozen client would block its commit.
/// Each call except a renewal also takes an advisory lock, and `max_locks_per_transaction` defaults to 64.
const MAX_BATCH: usize = 64;
pub(super) const MAX_RENEWAL_BATCH: usize = 512;

/// One idempotent statement.
#[derive(Clone)]
pub(super) struct Call {
    sql: Arc<str>,
    lock: Option<Bytea>,
    can_batch: bool,
    is_reserved: bool,
    timeout: Duration,
}

impl Call {
    /// A statement that runs in its own transaction.
    pub(super) fn new(sql: impl Into<Arc<str>>) -> Self {
        Self {
            sql: sql.into(),
            lock: None,
            can_batch: false,
            is_reserved: false,
            timeout: REQUEST_TIMEOUT,
        }
    }

    /// A statement with a short reply that locks no other name's row.
    pub(super) fn for_lock(lock: &Bytea, sql: String) -> Self {
        Self { lock: Some(lock.clone()), can_batch: true, ..Self::new(sql) }
    }

    /// Runs after the earlier calls for `lock`, and for all other locks with the same [`queue_index`].
    pub(super) fn after(self, lock: &Bytea) -> Self {
        Self { lock: Some(lock.clone()), ..self }
    }

    /// Uses the connection for renewals.
    pub(super) fn reserved(self) -> Self {
        Self { is_reserved: true, ..self }
    }

    pub(super) fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

pub(super) struct Reply {
    pub(super) rows: Rows,
    /// A time before the successful transaction was sent.
    pub(super) sent: Moment,
    /// Whether an earlier copy of the call may have run.
    pub(super) is_repeated: bool,
}

impl Reply {
    /// Returns a word of the first value. The schema's functions return a status followed by its details.
    pub(super) fn word(&self, index: usize) -> &str {
        let word = || self.rows.first()?.try_get(0).ok()??.split(' ').nth(index);
        word().unwrap_or_default()
    }

    pub(super) fn number<T: FromStr>(&self, index: usize) -> Result<T, NodeFailure> {
        self.word(index).parse().map_err(|_| self.unexpected())
    }

    pub(super) fn unexpected(&self) -> NodeFailure {
        NodeFailure::Rejected { message: format!("unexpected reply {:?}", self.word(0)) }
    }
}

struct Request {
    call: Call,
    reply_to: oneshot::Sender<Result<Reply, NodeFailure>>,
    _counted: Option<Permit>,
}

struct Queue {
    requests: mpsc::UnboundedSender<Request>,
    driver: AbortOnDropHandle<()>,
}

pub(super) struct Pool {
    pub(super) name: NodeName,
    pub(super) clock: Clock,
    pub(super) connector: Arc<Connector>,
    pub(super) in_flight: Arc<InFlight>,
    /// Notified when the server's state may have changed.
    pub(super) suspected: Arc<Notify>,
    /// Set from a failed acquisition until a scratch write succeeds.
    pub(super) doubts_writes: AtomicBool,
    pub(super) pause: Pause,
    pub(super) terminations: Arc<Terminations>,
    reserved: Queue,
    general: [Queue; 3],
}

impl Pool {
    /// Each connection is opened by its first call.
    pub(super) fn start(connector: Connector, clock: Clock) -> Self {
        let (connector, suspected) = (Arc::new(connector), Arc::default());
        let terminations = Arc::<Terminations>::default();
        let queue = |is_reserved: bool| {
            let (requests, inbox) = mpsc::unbounded_channel::<Request>();
            let driver = Driver {
                connector: Arc::clone(&connector),
                suspected: Arc::clone(&suspected),
                terminations: Arc::clone(&terminations),
                connection: None,
                label: Label::random(),
                has_abandoned: false,
                inbox,
                queued: VecDeque::new(),
                is_reserved,
                interrupted: None,
                clock,
            };
            Queue {
                requests,
                driver: AbortOnDropHandle::new(connector.spawner.spawn(driver.run())),
            }
        };
        let (reserved, general) = (queue(true), [false; 3].map(queue));
        Self {
            name: connector.name(),
            clock,
            connector,
            in_flight: Arc::default(),
            suspected,
            doubts_writes: AtomicBool::new(false),
            pause: Pause::new(),
            terminations,
            reserved,
            general,
        }
    }

    /// Queues the call immediately. It is skipped if the receiver is dropped before its turn.
    pub(super) fn submit(&self, call: Call) -> oneshot::Receiver<Result<Reply, NodeFailure>> {
        let (queue, class) = match (queue_index(call.lock.as_ref()), &self.general) {
            _ if call.is_reserved => (&self.reserved, Class::Renewal),
            (0, [queue, ..]) | (1, [_, queue, _]) | (_, [.., queue]) => (queue, Class::Acquire),
        };
        let (reply_to, reply) = oneshot::channel();
        queue
            .requests
            .send(Request {
                call,
                reply_to,
                _counted: Permit::take(&self.in_flight, class, usize::MAX),
            })
            .ok();
        reply
    }

    /// Runs the call. Retries if its connection was stale, or if another call may have aborted its batch.
    pub(super) async fn call(&self, mut call: Call) -> Result<Reply, NodeFailure> {
        if call.lock.is_none() {
            call.timeout = call.timeout.max(self.connector.node_timeout);
        }
        // The driver's runtime may be blocked, so its own timeouts are not enough.
        let after = call.timeout.saturating_add(self.connector.timeout);
        let mut is_repeated = false;
        loop {
            let result = timeout(after, self.submit(call.clone()))
                .await
                .map_err(|_| NodeFailure::Timeout { after })?;
            match result.unwrap_or(Err(NodeFailure::ShutDown)) {
                Err(NodeFailure::Disconnected { .. }) if !is_repeated => is_repeated = true,
                Err(NodeFailure::Rejected { .. }) if call.can_batch => call.can_batch = false,
                result => return result.map(|reply| Reply { is_repeated, ..reply }),
            }
        }
    }

    pub(super) fn report(&self, outcome: Outcome) -> NodeReports {
        NodeReports::new(vec![NodeReport { node: self.name.clone(), outcome: outcome.into() }])
    }

    pub(super) fn unavailable(&self, failure: NodeFailure) -> AcquireError {
        unavailable(self.report(Err(failure)))
    }

    pub(super) fn close(&self) {
        self.general.iter().chain([&self.reserved]).for_each(|queue| queue.driver.abort());
    }
}

struct Driver {
    connector: Arc<Connector>,
    suspected: Arc<Notify>,
    terminations: Arc<Terminations>,
    connection: Option<Connection>,
    label: Label,
    /// Whether a transaction of an earlier connection may still be waiting for a standby.
    has_abandoned: bool,
    inbox: mpsc::UnboundedReceiver<Request>,
    /// Requests that were taken from the inbox but not sent yet.
    queued: VecDeque<Request>,
    is_reserved: bool,
    /// When an overdue renewal last closed the connection.
    interrupted: Option<Instant>,
    clock: Clock,
}

impl Driver {
    async fn run(mut self) {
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
        let is_probe = self.is_reserved && batch.iter().all(|request| request.call.lock.is_none());
        let limit = batch.iter().chain(&self.queued).map(renewal_limit).min();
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
                Err(_) if is_probe => {
                    for request in batch.drain(..) {
                        request.reply_to.send(Err(NodeFailure::Timeout { after })).ok();
                    }
                    timeout(PROBE_GRACE, transaction).await
                }
                results => results,
            }
        };
        let results = tokio::select! {
            biased;
            results = bounded => results.unwrap_or(Err(NodeFailure::Timeout { after })),
            () = self.renewal_overdue(limit.unwrap_or(Duration::MAX)), if can_interrupt => {
                self.interrupted = Some(Instant::now());
                Err(NodeFailure::Disconnected { cause: "closed because a renewal was overdue".to_owned() })
            }
        };
        let is_in_doubt =
            matches!(results, Err(NodeFailure::Timeout { .. } | NodeFailure::Disconnected { .. }));
        self.has_abandoned = has_abandoned || is_in_doubt;
        self.connection = (!is_in_doubt).then_some(connection);
        Ok((sent, results?))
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

/// Identifies the general connection that serves a lock.
pub(super) fn queue_index(lock: Option<&Bytea>) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(lock) % 3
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
