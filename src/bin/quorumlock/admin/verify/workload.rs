//! The clients of `quorumlock verify`. They share one thread, so their observations are ordered.

use std::{
    cell::RefCell,
    rc::{Rc, Weak},
    time::Duration,
};

use quorumlock::{AcquireError, FencedGuard, Locker};
use tokio::time::{Instant, sleep, timeout};

use super::report::Report;
use crate::output::failure::note;

/// The pause between a task's attempts.
const PAUSE: Duration = Duration::from_millis(200);
const SHORT_HOLD: Duration = Duration::from_millis(50);

pub(super) struct Workload {
    /// The start of the lock names, unique to this run.
    prefix: String,
    pub(super) started: Instant,
    pub(super) report: RefCell<Report>,
    guards: RefCell<Vec<Weak<FencedGuard>>>,
}

impl Workload {
    pub(super) fn new(prefix: String) -> Self {
        Self {
            prefix,
            started: Instant::now(),
            report: RefCell::default(),
            guards: RefCell::default(),
        }
    }

    /// Runs one client until it is cancelled or fails permanently.
    pub(super) async fn run(&self, client: usize, locker: &Locker) -> AcquireError {
        tokio::select! {
            error = self.probe(client, locker) => error,
            error = self.take_turns(locker) => error,
            error = self.lead(locker) => error,
        }
    }

    /// Measures latency and outages.
    async fn probe(&self, client: usize, locker: &Locker) -> AcquireError {
        let name = format!("{}:probe-{client}", self.prefix);
        loop {
            let sent = self.started.elapsed();
            let result = locker.try_acquire_fenced(&name).await;
            self.report.borrow_mut().probed(client, sent, self.started.elapsed(), result.is_ok());
            if let Err(error) = self.hold(result, Duration::ZERO, PAUSE).await {
                return error;
            }
        }
    }

    /// Exercises queueing and hand-offs.
    async fn take_turns(&self, locker: &Locker) -> AcquireError {
        let name = format!("{}:turns", self.prefix);
        loop {
            if let Err(error) =
                self.hold(locker.acquire_fenced(&name).await, SHORT_HOLD, SHORT_HOLD).await
            {
                return error;
            }
        }
    }

    /// Holds a lock until it is lost. The other clients poll, so they find a missing key before the
    /// holder's next renewal does.
    async fn lead(&self, locker: &Locker) -> AcquireError {
        let name = format!("{}:leader", self.prefix);
        loop {
            if let Err(error) =
                self.hold(locker.try_acquire_fenced(&name).await, Duration::MAX, PAUSE).await
            {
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
        if let Some(violation) =
            self.report.borrow_mut().granted(guard.resource(), guard.token(), has_other_holder)
        {
            note(&violation);
        }
    }

    async fn release(&self, guard: FencedGuard) {
        if guard.is_lost() || guard.release().await.is_err_and(|error| error.is_lost()) {
            let report = &mut self.report.borrow_mut();
            report.lost_locks = report.lost_locks.saturating_add(1);
        }
    }
}
