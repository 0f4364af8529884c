//! Clients that contend for plain locks. They share one thread, so their observations are ordered.
//!
//! Some clients stay connected, and one of them holds a lock throughout the test. Another client is
//! replaced every few seconds. If new connections lead to a different master than the old ones, a
//! replacement acquires that lock too.

use std::{
    cell::RefCell,
    convert::Infallible,
    rc::{Rc, Weak},
    time::Duration,
};

use futures::future::select_all;
use quorumlock::{AcquireError, FencedGuard, Locker, OwnerId};
use tokio::time::{sleep, timeout};

use super::observer::Observer;
use crate::{output::failure::note, settings::servers::Fleet};

const SHORT_HOLD: Duration = Duration::from_millis(50);

/// How long a new client runs after its first grant.
const LIFETIME: Duration = Duration::from_secs(2);

/// The pauses between a task's attempts.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub(super) poll: Duration,
    pub(super) turn: Duration,
}

pub(super) struct Workload<'a> {
    observer: &'a Observer,
    /// The start of the lock names, unique to this run.
    prefix: &'a str,
    pace: Pace,
    guards: RefCell<Vec<Weak<FencedGuard>>>,
    newest_client: RefCell<Option<Locker>>,
}

impl<'a> Workload<'a> {
    pub(super) fn new(observer: &'a Observer, prefix: &'a str, pace: Pace) -> Self {
        Self {
            observer,
            prefix,
            pace,
            guards: RefCell::default(),
            newest_client: RefCell::default(),
        }
    }

    /// Runs the connected clients and a series of new ones. Only returns after a permanent error.
    pub(super) async fn run(&self, connected: &[Locker], fleet: &Fleet, ttl: Duration) {
        let clients = connected.iter().enumerate();
        let runs = clients.map(|(index, locker)| Box::pin(self.run_connected(index, locker)));
        let error = tokio::select! {
            (error, ..) = select_all(runs) => error.to_string(),
            never = self.keep_replacing(fleet, ttl) => match never {},
        };
        self.observer.seen.borrow_mut().permanent_error.get_or_insert(error);
    }

    /// Shuts down the client that [`run`](Self::run) has started last.
    pub(super) async fn shut_down(&self) {
        let newest = self.newest_client.borrow().clone();
        if let Some(locker) = newest {
            locker.shutdown().await;
        }
    }

    async fn run_connected(&self, client: usize, locker: &Locker) -> AcquireError {
        tokio::select! {
            error = self.probe(client, locker) => error,
            error = self.take_turns(locker) => error,
            error = self.lead(locker, Duration::MAX) => error,
        }
    }

    async fn keep_replacing(&self, fleet: &Fleet, ttl: Duration) -> Infallible {
        loop {
            // The same settings worked for the connected clients, so the next client may succeed.
            if let Err(cause) = self.connect_and_run(fleet, ttl).await {
                self.new_client_failed(&cause);
                sleep(LIFETIME).await;
            }
            self.shut_down().await;
        }
    }

    async fn connect_and_run(&self, fleet: &Fleet, ttl: Duration) -> Result<(), String> {
        let builder = fleet.builder().map_err(|failure| failure.why)?;
        let locker = builder.ttl(ttl).connect_lazy().map_err(|error| error.to_string())?;
        self.newest_client.replace(Some(locker.clone()));
        self.run_new(&locker).await.map_err(|error| error.to_string())
    }

    async fn run_new(&self, locker: &Locker) -> Result<(), AcquireError> {
        // The client stays through a quarantine, because some only elapse while it is connected.
        let name = format!("{}:probe-{}", self.prefix, OwnerId::random());
        while let Err(error) = locker.try_acquire(&name).await {
            if !error.is_retryable() {
                return Err(error);
            }
            self.new_client_failed(&error.to_string());
            sleep(self.pace.poll).await;
        }
        self.observer.seen.borrow_mut().new_client_outage = None;

        tokio::select! {
            error = self.take_turns(locker) => Err(error),
            error = self.lead(locker, SHORT_HOLD) => Err(error),
            () = sleep(LIFETIME) => Ok(()),
        }
    }

    fn new_client_failed(&self, cause: &str) {
        let mut seen = self.observer.seen.borrow_mut();
        if let Some(event) = seen.new_client_failed(cause, self.observer.now()) {
            note(&event.to_string());
        }
    }

    /// Measures latency and outages.
    async fn probe(&self, client: usize, locker: &Locker) -> AcquireError {
        let name = format!("{}:probe-{client}", self.prefix);
        loop {
            let sent = self.observer.now();
            let result = locker.try_acquire_fenced(&name).await;

            let call = sent..self.observer.now();
            let error = result.as_ref().err().map(ToString::to_string);
            self.observer.seen.borrow_mut().probes.record(client, call, error, self.pace.poll);
            if let Err(error) = self.hold(result, Duration::ZERO, self.pace.poll).await {
                return error;
            }
        }
    }

    /// Exercises queueing and hand-offs.
    async fn take_turns(&self, locker: &Locker) -> AcquireError {
        let name = format!("{}:turns", self.prefix);
        loop {
            let result = locker.acquire_fenced(&name).await;
            if let Err(error) = self.hold(result, SHORT_HOLD, self.pace.turn).await {
                return error;
            }
        }
    }

    /// Holds a lock for `term`, or until it is lost. The other clients poll, so they find a missing
    /// key before the holder's next renewal does.
    async fn lead(&self, locker: &Locker, term: Duration) -> AcquireError {
        let name = format!("{}:long-lived", self.prefix);
        loop {
            let result = locker.try_acquire_fenced(&name).await;
            if let Err(error) = self.hold(result, term, self.pace.poll).await {
                return error;
            }
        }
    }

    async fn hold(
        &self,
        result: Result<FencedGuard, AcquireError>,
        hold: Duration,
        pause: Duration,
    ) -> Result<(), AcquireError> {
        match result.map(Rc::new) {
            Ok(guard) => {
                self.check(&guard);
                timeout(hold, guard.lost()).await.ok();
                if let Some(guard) = Rc::into_inner(guard) {
                    self.release(guard).await;
                }
            }
            Err(error) if error.is_retryable() => {}
            Err(error) => return Err(error),
        }
        sleep(pause).await;
        Ok(())
    }

    fn check(&self, guard: &Rc<FencedGuard>) {
        let mut guards = self.guards.borrow_mut();
        guards.retain(|other| other.strong_count() > 0);
        let has_other_holder = (guards.iter().filter_map(Weak::upgrade))
            .any(|other| other.resource() == guard.resource() && !other.is_lost());
        guards.push(Rc::downgrade(guard));
        // If this process was paused, the grant may have expired and been followed by others.
        if guard.is_lost() {
            return;
        }

        let now = self.observer.now();
        let mut seen = self.observer.seen.borrow_mut();
        if let Some(text) = seen.granted(guard.resource(), guard.token(), has_other_holder, now) {
            note(&format!("{:.1}s: {text}", now.as_secs_f64()));
        }
    }

    async fn release(&self, guard: FencedGuard) {
        if guard.is_lost() || guard.release().await.is_err_and(|error| error.is_lost()) {
            self.observer.seen.borrow_mut().losses.push(self.observer.now());
        }
    }
}
