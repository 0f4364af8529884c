//! Clients that contend for plain locks. They share one thread, so their observations are ordered.
//!
//! Some clients stay connected, and hold both old and recently acquired locks. Another client is
//! replaced every few seconds, and requests those locks. If new connections lead to a different
//! master than the old ones, a replacement becomes a second holder.

use std::{
    cell::RefCell,
    rc::{Rc, Weak},
    time::Duration,
};

use futures::future::select_all;
use quorumlock::{AcquireError, FencedGuard, Locker, NodeState, OwnerId};
use tokio::time::{sleep, timeout};

use super::observer::Observer;
use crate::{output::failure::note, settings::servers::Fleet};

const SHORT_HOLD: Duration = Duration::from_millis(50);

/// How long a new client runs after its first grant.
const LIFETIME: Duration = Duration::from_secs(2);

/// The number of recently acquired locks that are held at a time.
const RECENT_LOCKS: u32 = 7;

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
        let holders = connected.iter().cycle().zip(0..RECENT_LOCKS);
        let holds = holders.map(|(locker, slot)| Box::pin(self.hold_recent(locker, slot, ttl)));

        let error = tokio::select! {
            (error, ..) = select_all(holds) => error.to_string(),
            (error, ..) = select_all(runs) => error.to_string(),
            never = self.keep_replacing(fleet, ttl) => never,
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
        let shards = locker.shards();
        let probe_ids = client.saturating_mul(shards.len())..;
        let probes =
            shards.iter().zip(probe_ids).map(|(shard, id)| Box::pin(self.probe(id, shard)));
        let leads = shards.iter().map(|shard| Box::pin(self.lead(shard, Duration::MAX)));
        tokio::select! {
            (error, ..) = select_all(probes) => error,
            error = self.take_turns(locker) => error,
            (error, ..) = select_all(leads) => error,
        }
    }

    /// Returns the first lock name with this suffix that one of the client's nodes stores. That is
    /// any name, unless the client is the handle of one shard.
    fn name_on(&self, locker: &Locker, suffix: &str) -> String {
        let own: Vec<_> = locker.nodes().into_iter().map(|status| status.node).collect();
        let is_own = |name: &String| {
            locker.for_lock(name).nodes().iter().any(|status| own.contains(&status.node))
        };
        let numbered = (1..u32::MAX).map(|number| format!("{}:{number}:{suffix}", self.prefix));
        let mut names = [format!("{}:{suffix}", self.prefix)].into_iter().chain(numbered);
        names.find(is_own).unwrap_or_default()
    }

    async fn keep_replacing(&self, fleet: &Fleet, ttl: Duration) -> ! {
        loop {
            // The same settings worked for the connected clients, so the next client may succeed.
            if let Err(cause) = self.connect_and_run(fleet, ttl).await {
                self.new_client_failed(&cause, false);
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

    /// Runs one replacement client, `locker`. Waits until it can lock, requests each held lock once,
    /// and then contends for [`LIFETIME`]. Fails only on an error that is not retryable.
    async fn run_new(&self, locker: &Locker) -> Result<(), AcquireError> {
        // Retry with the same client, because some quarantines only elapse while it is connected.
        let name = format!("{}:probe-{}", self.prefix, OwnerId::random());
        while let Err(error) = locker.try_acquire(&name).await {
            if !error.is_retryable() {
                return Err(error);
            }
            let is_quarantined = locker
                .for_lock(&name)
                .nodes()
                .iter()
                .all(|node| matches!(node.state, NodeState::Quarantined { .. }));
            self.new_client_failed(&error.to_string_without_name(), is_quarantined);
            sleep(self.pace.poll).await;
        }
        // The client can lock, which ends any outage that `new_client_failed` has recorded.
        self.observer.seen.borrow_mut().new_client_outage = None;

        // If this client has reached a different master, it is granted locks that are still held.
        // `hold` records such a grant as a second holder, and releases it. A refusal is ignored.
        for name in self.held_locks() {
            let result = locker.try_acquire_fenced(&name).await;
            let hold_for = Duration::ZERO;
            let pause_after = Duration::ZERO;
            self.hold(result, hold_for, pause_after).await?;
        }

        // Contend for two shared locks: `take_turns` queues for one, and `lead` polls the other.
        tokio::select! {
            error = self.take_turns(locker) => Err(error),
            error = self.lead(locker, SHORT_HOLD) => Err(error),
            () = sleep(LIFETIME) => Ok(()),
        }
    }

    fn held_locks(&self) -> Vec<String> {
        let guards = self.guards.borrow();
        let names =
            guards.iter().filter_map(Weak::upgrade).map(|guard| guard.resource().to_owned());
        // A probe must never find its lock taken.
        names.filter(|name| !name.contains(":probe-")).collect()
    }

    fn new_client_failed(&self, cause: &str, is_quarantined: bool) {
        let mut seen = self.observer.seen.borrow_mut();
        if let Some(event) = seen.new_client_failed(cause, is_quarantined, self.observer.now()) {
            note(&event.to_string());
        }
    }

    /// Measures latency and outages.
    async fn probe(&self, client: usize, locker: &Locker) -> AcquireError {
        let name = self.name_on(locker, &format!("probe-{client}"));
        loop {
            let sent = self.observer.now();
            let result = locker.try_acquire_fenced(&name).await;

            let call = sent..self.observer.now();
            let error = result.as_ref().err().map(AcquireError::to_string_without_name);
            self.observer.seen.borrow_mut().probes.record(client, call, error, self.pace.poll);
            if let Err(error) = self.hold(result, Duration::ZERO, self.pace.poll).await {
                return error;
            }
        }
    }

    /// Holds one new lock after another, each for longer than a quarantine. A promoted replica has a
    /// copy of the older locks, so only these can reveal that the old master stayed writable briefly.
    async fn hold_recent(&self, locker: &Locker, slot: u32, ttl: Duration) -> AcquireError {
        let stagger = ttl.div_f64(5.0).max(LIFETIME);
        sleep(stagger.saturating_mul(slot)).await;

        let term = stagger.saturating_mul(RECENT_LOCKS);
        loop {
            let name = format!("{}:{}:recent", self.prefix, OwnerId::random());
            let result = locker.try_acquire_fenced(&name).await;

            // Waiting out a term keeps the slots staggered after an outage.
            let pause = if result.is_ok() { self.pace.poll } else { term };
            if let Err(error) = self.hold(result, term, pause).await {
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
        let name = self.name_on(locker, "long-lived");
        loop {
            let result = locker.try_acquire_fenced(&name).await;
            if let Err(error) = self.hold(result, term, self.pace.poll).await {
                return error;
            }
        }
    }

    /// Checks a grant, holds it and releases it. Then pauses, also after a retryable error.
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
