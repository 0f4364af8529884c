//! The connections that an SQL store opens for itself. [`Demand`] decides how they are shared.
//!
//! A private sqlx pool would report a refused connection as a timeout, ping after every use, and keep
//! the connection of a cancelled call until the server replies, which a failed server never does.
//!
//! Connections are opened in the background, so that a slow handshake or DNS lookup is not lost with
//! the call that has started it.

use std::{io, mem, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use sqlx::{Connection, Database, Error};
use tokio::{
    runtime::Handle,
    sync::{
        Notify,
        oneshot::{self, error::TryRecvError},
    },
    task::yield_now,
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    demand::{Demand, Urgency, Waiter},
    error::Congested,
};
use crate::runtime::{Clock, Moment, Mutex, Spawner, lookup_timer::LookupTimer};

/// A connection that has been idle for this long is checked before it is used.
const PING_AFTER: Duration = Duration::from_secs(1);
const CLOSE_AFTER: Duration = Duration::from_secs(10);
/// How often a waiting call repeats the decisions that depend on the time.
const RECHECK: Duration = Duration::from_millis(50);
/// Outlasts two unresponsive name servers.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// Opens a new connection.
pub(super) type Connect<DB> =
    Box<dyn Fn() -> BoxFuture<'static, Result<<DB as Database>::Connection, Error>> + Send + Sync>;

/// The client limits how many connections are in use. Dropping this ends the attempts to connect.
pub(super) struct Private<DB: Database> {
    connect: Connect<DB>,
    lookups: LookupTimer,
    shared: Arc<Shared<DB>>,
    attempts: Mutex<Vec<AbortOnDropHandle<()>>>,
}

struct Shared<DB: Database> {
    state: Mutex<State<DB>>,
    changed: Notify,
}

struct State<DB: Database> {
    /// The most recently used connection is last.
    idle: Vec<Idle<DB>>,
    demand: Demand,
}

struct Idle<DB: Database> {
    connection: DB::Connection,
    since: Moment,
    generation: u64,
    /// Whether it has not been used yet.
    is_new: bool,
}

/// Counts a connection as in use. Unless its call has succeeded, its drop discards the idle ones.
pub(super) struct Loan<'a, DB: Database> {
    shared: &'a Shared<DB>,
    since: Moment,
    generation: u64,
    pub(super) is_new: bool,
    has_succeeded: bool,
}

/// What a waiting call does next.
enum Step<'a, DB: Database> {
    /// Also has the connections that are long unused.
    Take(Idle<DB>, Loan<'a, DB>, Vec<Idle<DB>>),
    Fail(Error),
    Open(Moment),
    Wait,
}

/// A call's own attempt to connect.
enum Attempt {
    Unstarted,
    Started(oneshot::Receiver<Error>),
    Failed(Error),
}

impl<DB: Database> Private<DB> {
    pub(super) fn new(connect: Connect<DB>, lookups: LookupTimer) -> Self {
        let state = Mutex::new(State { idle: Vec::new(), demand: Demand::default() });
        let shared = Arc::new(Shared { state, changed: Notify::new() });
        Self { connect, lookups, shared, attempts: Mutex::default() }
    }

    /// Waits for a connection that was opened for this `generation`. Fails with [`Congested`] if the call
    /// must give up.
    pub(super) async fn checkout(
        &self,
        generation: u64,
        urgency: Urgency,
    ) -> Result<(DB::Connection, Loan<'_, DB>), Error> {
        let waiter = self.shared.state.lock().demand.enter(urgency);
        let mut waiter = mem::DropGuard::new(waiter, |waiter| {
            self.shared.update(|state| state.demand.leave(waiter));
        });
        let mut attempt = Attempt::Unstarted;
        loop {
            // Created before the decision, so that no change is missed.
            let changed = self.shared.changed.notified();
            match self.next_step(*waiter, generation, &mut attempt) {
                Step::Take(Idle { mut connection, since, .. }, loan, unused) => {
                    close_all(unused).await;
                    if loan.since.since(since) < PING_AFTER || connection.ping().await.is_ok() {
                        return Ok((connection, loan));
                    }
                    drop(loan);
                    *waiter = self.shared.state.lock().demand.enter(urgency);
                }
                Step::Fail(error) => return Err(error),
                Step::Open(now) => {
                    attempt = Attempt::Started(self.open(generation, now));
                    // A runtime that is shutting down drops each attempt at once.
                    yield_now().await;
                }
                Step::Wait => {
                    // Another lookup in the background detects when DNS has recovered.
                    if self.lookups.is_slow() {
                        self.lookups.measure();
                    }
                    timeout(RECHECK, changed).await.ok();
                }
            }
        }
    }

    pub(super) fn is_congested(&self) -> bool {
        self.shared.state.lock().demand.is_congested(Clock::System.now())
    }

    fn next_step(&self, waiter: Waiter, generation: u64, attempt: &mut Attempt) -> Step<'_, DB> {
        let now = Clock::System.now();
        let State { idle, demand } = &mut *self.shared.state.lock();
        idle.retain(|idle| idle.generation == generation);
        attempt.update();

        if demand.may_take(waiter, idle.len(), now)
            && let Some(latest) = idle.pop()
        {
            demand.leave(waiter);
            demand.in_use = demand.in_use.saturating_add(1);
            let Idle { is_new, .. } = latest;
            let loan =
                Loan { shared: &self.shared, since: now, generation, is_new, has_succeeded: false };
            let unused = idle.partition_point(|idle| now.since(idle.since) >= CLOSE_AFTER);
            return Step::Take(latest, loan, idle.drain(..unused).collect());
        }

        match mem::replace(attempt, Attempt::Unstarted) {
            _ if demand.must_give_up(waiter, now) => {
                Step::Fail(Error::Io(io::Error::other(Congested)))
            }
            // The existing connections may still work, for example at the server's connection limit.
            Attempt::Failed(error) if demand.in_use == 0 && idle.is_empty() => Step::Fail(error),
            Attempt::Unstarted if demand.may_open(waiter, idle.len(), now) => {
                demand.opening_started(now);
                Step::Open(now)
            }
            unchanged @ (Attempt::Unstarted | Attempt::Started(_) | Attempt::Failed(_)) => {
                *attempt = unchanged;
                Step::Wait
            }
        }
    }

    /// Opens a connection in the background, and makes it idle. Returns the receiver of a failure.
    fn open(&self, generation: u64, started: Moment) -> oneshot::Receiver<Error> {
        let (sender, failure) = oneshot::channel();
        let connecting = (self.connect)();
        let lookups = self.lookups.clone();
        let opening = mem::DropGuard::new(Arc::downgrade(&self.shared), move |shared| {
            let Some(shared) = shared.upgrade() else { return };
            shared.update(|state| state.demand.opening_ended(started));
        });
        let task = Spawner::new(Handle::current()).spawn(async move {
            // Declared in this order, so that the waiters are woken after the outcome is sent.
            let opening = opening;
            let sender = sender;
            let Ok(result) = timeout(OPEN_TIMEOUT, lookups.measure_if_overdue(connecting)).await
            else {
                return;
            };
            let Some(shared) = opening.upgrade() else { return };
            match result {
                Ok(connection) => {
                    close_all(Vec::from_iter(shared.opened(connection, generation, started))).await;
                }
                Err(error) => {
                    shared.state.lock().demand.is_refusing = true;
                    sender.send(error).ok();
                }
            }
        });

        let mut attempts = self.attempts.lock();
        attempts.retain(|attempt| !attempt.is_finished());
        attempts.push(AbortOnDropHandle::new(task));
        failure
    }

    /// Waits for the calls and handshakes in progress, and closes the connections.
    pub(super) async fn close(&self) {
        loop {
            let changed = self.shared.changed.notified();
            let is_busy = {
                let demand = &self.shared.state.lock().demand;
                demand.in_use > 0 || demand.is_opening(Clock::System.now())
            };
            if !is_busy {
                break;
            }
            timeout(RECHECK, changed).await.ok();
        }
        self.attempts.lock().clear();
        let idle = mem::take(&mut self.shared.state.lock().idle);
        close_all(idle).await;
    }
}

impl Attempt {
    fn update(&mut self) {
        let Self::Started(failure) = self else { return };
        match failure.try_recv() {
            Ok(error) => *self = Self::Failed(error),
            // The connection has gone to another call.
            Err(TryRecvError::Closed) => *self = Self::Unstarted,
            Err(TryRecvError::Empty) => {}
        }
    }
}

impl<DB: Database> Shared<DB> {
    fn update(&self, change: impl FnOnce(&mut State<DB>)) {
        change(&mut self.state.lock());
        self.changed.notify_waiters();
    }

    /// Makes a new connection idle, or returns it if it is not needed.
    fn opened(
        &self,
        connection: DB::Connection,
        generation: u64,
        started: Moment,
    ) -> Option<Idle<DB>> {
        let since = Clock::System.now();
        let opened = Idle { connection, since, generation, is_new: true };
        let State { idle, demand } = &mut *self.state.lock();
        demand.handshake_succeeded(started, since);
        if demand.is_surplus(started, idle.len(), since) {
            return Some(opened);
        }
        idle.push(opened);
        None
    }
}

impl<DB: Database> Loan<'_, DB> {
    /// Makes the connection available again.
    pub(super) fn keep(mut self, connection: DB::Connection) {
        self.has_succeeded = true;
        let idle = Idle {
            connection,
            since: Clock::System.now(),
            generation: self.generation,
            is_new: false,
        };
        self.shared.state.lock().idle.push(idle);
    }

    /// Closes the connection and the idle ones gracefully.
    pub(super) async fn close(mut self, connection: DB::Connection) {
        // Otherwise, the drop would abort a connection that becomes idle meanwhile.
        self.has_succeeded = true;
        let idle = mem::take(&mut self.shared.state.lock().idle);
        connection.close().await.ok();
        close_all(idle).await;
    }
}

impl<DB: Database> Drop for Loan<'_, DB> {
    fn drop(&mut self) {
        self.shared.update(|State { idle, demand }| {
            let now = Clock::System.now();
            demand.call_ended(self.since, self.has_succeeded, now);
            // The idle connections have probably failed too. In a congestion, renewals need the latest.
            if !self.has_succeeded {
                idle.drain(..idle.len().saturating_sub(demand.is_congested(now).into()));
            }
        });
    }
}

/// Closes the connections gracefully, so that the server logs no aborted connections.
async fn close_all<DB: Database>(idle: Vec<Idle<DB>>) {
    for Idle { connection, .. } in idle {
        connection.close().await.ok();
    }
}
