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
//! 7. The connection for renewals stays open until its replacement is, because a slow handshake may never complete.
//!
//! Lock names are hashed to three connections. Up to 64 calls share a transaction, and if one
//! aborts it, each is retried alone. Renewals use a fourth connection in batches of up to 512, and
//! skip locked rows.

mod batch;
mod driver;

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    str::FromStr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;

use self::driver::{Driver, Role};
use super::{
    abandoned::{Label, Terminations},
    connection::{Rows, text},
    connector::Connector,
    sql::Bytea,
};
use crate::{
    backend::{
        leased::{
            health::{failed_attempt, unavailable},
            retries::Retries,
        },
        limits::{
            capacity::{Class, InFlight, Permit},
            headroom::Headroom,
            throttle::Share,
        },
    },
    runtime::{Clock, Moment, Mutex, RandomSource},
    types::{
        AcquireError, Answer, LockParams, NodeFailure, NodeName, NodeReport, NodeReports, Outcome,
    },
};

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Keeps proxies and NAT gateways from dropping an idle connection.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(15);
/// A batch's replies must fit in the socket buffers, or a frozen client would block its commit.
/// Each call except a renewal also takes an advisory lock, and `max_locks_per_transaction` defaults to 64.
const MAX_BATCH: usize = 64;
pub(super) const MAX_RENEWAL_BATCH: usize = 512;

/// One idempotent statement.
#[derive(Clone)]
pub(super) struct Call {
    sql: Arc<str>,
    lock: Option<Bytea>,
    /// The [`queue_index`] of the lock whose connection to use. Other calls use the first one.
    queue: Option<u64>,
    can_batch: bool,
    is_reserved: bool,
    /// Whether the client works without the privileges for this call.
    is_optional: bool,
    timeout: Duration,
    /// For an acquisition, the headroom that it needs when it leaves the queue.
    headroom: Option<Arc<Headroom>>,
    /// For a call that may time out behind others. The driver sets it before it sends the call, and
    /// the caller when it gives up.
    has_left_queue: Option<Arc<AtomicBool>>,
}

impl Call {
    /// A statement that runs in its own transaction.
    pub(super) fn new(sql: impl Into<Arc<str>>) -> Self {
        Self {
            sql: sql.into(),
            lock: None,
            queue: None,
            can_batch: false,
            is_reserved: false,
            is_optional: false,
            timeout: REQUEST_TIMEOUT,
            headroom: None,
            has_left_queue: None,
        }
    }

    /// A statement with a short reply that locks no other name's row.
    pub(super) fn for_lock(lock: &Bytea, sql: String) -> Self {
        Self { can_batch: true, ..Self::new(sql).after(lock) }
    }

    /// Runs after the earlier calls for `lock`, and for all other locks with the same [`queue_index`].
    pub(super) fn after(self, lock: &Bytea) -> Self {
        Self { lock: Some(lock.clone()), ..self.beside(lock) }
    }

    /// Uses the connection that serves `lock`, without sharing the failures that concern only that lock.
    pub(super) fn beside(self, lock: &Bytea) -> Self {
        Self { queue: Some(queue_index(lock)), ..self }
    }

    /// Returns `false` if the driver or the caller has already done so.
    fn leave_queue(&self) -> bool {
        self.has_left_queue.as_ref().is_none_or(|has_left| !has_left.swap(true, Ordering::Relaxed))
    }

    /// Uses the connection for renewals.
    pub(super) fn reserved(self) -> Self {
        Self { is_reserved: true, ..self }
    }

    /// A denial of this call is no reason to log in again.
    pub(super) fn optional(self) -> Self {
        Self { is_optional: true, ..self }
    }

    pub(super) fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Fails without being sent if, at its turn, renewals leave no room for a lock with `params`.
    pub(super) fn within(self, headroom: &Arc<Headroom>, params: &LockParams) -> Self {
        let headroom = params.needs_headroom().then(|| Arc::clone(headroom));
        Self { headroom, ..self }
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
        let Some(row) = self.rows.first() else { return "" };
        text(row, 0).split(' ').nth(index).unwrap_or_default()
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
    share: Option<Share>,
}

struct Queue {
    requests: mpsc::UnboundedSender<Request>,
    label: Label,
    driver: AbortOnDropHandle<()>,
}

pub(super) struct Pool {
    pub(super) name: NodeName,
    pub(super) clock: Clock,
    pub(super) connector: Arc<Connector>,
    pub(super) in_flight: Arc<InFlight>,
    /// Notified when the server's state may have changed.
    pub(super) suspected: Arc<Notify>,
    /// The lock of the latest failed acquisition, until a scratch write succeeds.
    pub(super) doubted: Mutex<Option<Bytea>>,
    pub(super) retries: Retries,
    pub(super) terminations: Arc<Terminations>,
    reserved: Queue,
    general: [Queue; 3],
    /// The [`queue_index`] of the client's first lock, which gets the connection that is opened early.
    first_index: OnceLock<u64>,
}

impl Pool {
    /// Spawns a driver task for each of the four queues. A driver opens its connection for its first call.
    pub(super) fn start(connector: Connector, clock: Clock) -> Self {
        let connector = Arc::new(connector);
        // Wakes the health monitor when the server's state may have changed.
        let suspected = Arc::default();
        // Records when an abandoned transaction was last found waiting for a standby.
        let terminations = Arc::default();

        let start_queue = |role| {
            let (requests, inbox) = mpsc::unbounded_channel();
            let driver = Driver::new(role, inbox, &connector, &suspected, &terminations, clock);
            Queue {
                requests,
                label: driver.label.clone(),
                driver: AbortOnDropHandle::new(connector.spawner.spawn(driver.run())),
            }
        };
        // The reserved queue serves renewals, probes and schema management.
        let reserved = start_queue(Role::Reserved { interrupted: None });
        let general = [Role::General; 3].map(start_queue);

        Self {
            name: connector.name(),
            clock,
            connector,
            in_flight: Arc::default(),
            suspected,
            doubted: Mutex::default(),
            retries: Retries::new(clock, RandomSource::System),
            terminations,
            reserved,
            general,
            first_index: OnceLock::new(),
        }
    }

    /// Queues the call immediately. It is skipped if the receiver is dropped before its turn.
    pub(super) fn submit(&self, call: Call) -> oneshot::Receiver<Result<Reply, NodeFailure>> {
        self.submit_with(call, None)
    }

    fn submit_with(
        &self,
        call: Call,
        share: Option<Share>,
    ) -> oneshot::Receiver<Result<Reply, NodeFailure>> {
        let [first, second, third] = &self.general;
        let (queue, class) = match call.queue.map_or_default(|index| self.position_of(index)) {
            _ if call.is_reserved => (&self.reserved, Class::Renewal),
            0 => (first, Class::Acquire),
            1 => (second, Class::Acquire),
            _ => (third, Class::Acquire),
        };

        let (reply_to, reply) = oneshot::channel();
        let permit = Permit::take(&self.in_flight, class, usize::MAX);
        queue.requests.send(Request { call, reply_to, _counted: permit, share }).ok();
        reply
    }

    /// Returns the position in `general` of a [`queue_index`]. It never changes, as invariant 1 requires.
    fn position_of(&self, index: u64) -> u64 {
        let first_index = *self.first_index.get_or_init(|| index);
        index.saturating_add(3).saturating_sub(first_index) % 3
    }

    /// Runs the call, and returns its reply. Retries once after a disconnection, and once unbatched
    /// after a rejection, because another call may have aborted the shared transaction.
    ///
    /// The reply's `is_repeated` is set after a disconnection: the server may have run the call twice.
    pub(super) async fn call(&self, call: Call) -> Result<Reply, NodeFailure> {
        self.call_with(call, None).await
    }

    /// Like [`call`](Self::call), for an attempt that has passed the throttle.
    pub(super) async fn call_with(
        &self,
        mut call: Call,
        mut share: Option<Share>,
    ) -> Result<Reply, NodeFailure> {
        // A call that is not for a lock, such as a probe, gets at least the client's node timeout.
        if call.lock.is_none() {
            call.timeout = call.timeout.max(self.connector.node_timeout);
        }
        // The driver task that serves the queue enforces `call.timeout`, but its runtime may be blocked.
        // This second timeout covers that case, and includes the time to connect.
        let outer_timeout = call.timeout.saturating_add(self.connector.timeout);

        let mut is_repeated = false;
        loop {
            let in_flight = self.in_flight.counter(Class::Acquire).load(Ordering::Relaxed);
            let is_behind_others = in_flight > MAX_BATCH && !call.is_reserved;
            call.has_left_queue = is_behind_others.then(Arc::default);

            let reply = self.submit_with(call.clone(), share.take());
            let Ok(result) = timeout(outer_timeout, reply).await else {
                // `Overloaded` promises that the call has not run, and never will.
                if is_behind_others && !is_repeated && call.leave_queue() {
                    return Err(NodeFailure::Overloaded { in_flight });
                }
                return Err(NodeFailure::Timeout { after: outer_timeout });
            };
            match result.unwrap_or(Err(NodeFailure::ShutDown)) {
                Err(NodeFailure::Disconnected { .. }) if !is_repeated => {
                    is_repeated = true;
                    // With `headroom` set, the driver refuses to send an acquisition if the client
                    // cannot renew another lock. Skip that check now, because the first attempt may
                    // already have taken the lock.
                    call.headroom = None;
                }
                Err(NodeFailure::Rejected { message }) if call.can_batch => {
                    let lock = call.lock.as_ref().map(|lock| &*lock.0);
                    tracing::debug!(node = %self.name, lock, cause = message, "batch rejected; retrying unbatched");
                    call.can_batch = false;
                }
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

    /// The error for a lock whose current lease has `remaining` left.
    pub(super) fn contended(&self, remaining: Duration) -> AcquireError {
        let taken = Answer::Taken { remaining: Some(remaining) };
        AcquireError::Contended(failed_attempt(self.report(Ok(taken))))
    }

    /// Terminates the client's commits that wait for a standby. The queues may be stuck behind them, so this opens
    /// another connection.
    pub(super) async fn terminate_waits(&self) -> Result<(), NodeFailure> {
        let labels = self.general.iter().chain([&self.reserved]).map(|queue| &queue.label);
        let unsettled: Vec<&Label> = labels.filter(|label| label.is_unsettled()).collect();
        if !unsettled.is_empty() {
            let mut connection = self.connector.open().await?;
            for label in unsettled {
                label.terminate_waits(&mut connection, &self.terminations).await?;
            }
        }
        Ok(())
    }

    pub(super) fn close(&self) {
        self.general.iter().chain([&self.reserved]).for_each(|queue| queue.driver.abort());
    }
}

/// Identifies the general connection that serves a lock.
pub(super) fn queue_index(lock: &Bytea) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(lock) % 3
}
