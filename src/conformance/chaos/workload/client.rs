//! The state of one client, and the way in which it makes and records a call.

use std::{cell::Cell, time::Duration};

use futures::{FutureExt, future::LocalBoxFuture};
use tokio::{
    sync::mpsc::UnboundedSender,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    super::{
        history::{Call, Entry, Event, Id, Micros, Outcome},
        plan::Plan,
    },
    Bank, Host, Role,
    dice::Dice,
    spawned::Work,
};
use crate::{AcquireError, LockOptions, Locker, RunError};

pub(super) struct Client {
    pub(super) locker: Locker,
    pub(super) role: Role,
    pub(super) dice: Dice,
    pub(super) spawner: UnboundedSender<Work>,
    /// Whether a transfer must wait between its read and its write.
    pub(super) delays_write: Cell<bool>,
    host: Host,
    sequence: Cell<u32>,
    recovery: CancellationToken,
}

impl Client {
    pub(super) fn new(
        locker: Locker,
        role: Role,
        host: Host,
        spawner: UnboundedSender<Work>,
    ) -> Self {
        let dice = Dice::new(role.plan.seed ^ (u64::from(role.id) << 48));
        Self {
            locker,
            role,
            dice,
            spawner,
            delays_write: Cell::new(false),
            host,
            sequence: Cell::new(0),
            recovery: CancellationToken::new(),
        }
    }

    pub(super) fn plan(&self) -> &Plan {
        &self.role.plan
    }

    pub(super) fn bank(&self) -> Option<&dyn Bank> {
        self.host.bank.as_deref()
    }

    pub(super) fn now(&self) -> Micros {
        (self.host.now)()
    }

    pub(super) fn append(&self, event: Event) {
        self.append_at(self.now(), event);
    }

    pub(super) fn append_at(&self, at: Micros, event: Event) {
        (self.host.append)(Entry { at, client: self.role.id, event });
    }

    pub(super) fn next_id(&self) -> Id {
        (self.role.id, self.sequence.replace(self.sequence.get() + 1))
    }

    /// Returns a lock name that has never been used.
    pub(super) fn new_name(&self) -> String {
        let (client, number) = self.next_id();
        format!("{}new-{client}-{number}", self.plan().prefix)
    }

    pub(super) fn start_recovery(&self) {
        self.recovery.cancel();
    }

    pub(super) fn is_recovering(&self) -> bool {
        self.recovery.is_cancelled()
    }

    /// Sleeps, but not beyond the start of the recovery.
    pub(super) async fn idle(&self, duration: Duration) {
        timeout(duration, self.recovery.cancelled()).await.ok();
    }

    /// Returns the client, in one case out of five with a short wait timeout.
    pub(super) fn waiter(&self) -> Locker {
        let options = LockOptions::new().wait_timeout(self.dice.any_scale_up_to(self.plan().ttl));
        let locker = self.caller();
        if self.dice.chance(20) { locker.with_options(options) } else { locker }
    }

    /// Returns the client with one of three identities, two of which have the same length.
    pub(super) fn caller(&self) -> Locker {
        let suffix = match self.now() / 1_000 % 3 {
            0 => return self.locker.clone(),
            1 => "/a",
            _ => "/b",
        };
        self.locker.with_identity(super::identity(self.role.id) + suffix)
    }

    /// Draws the length of a hold. A few need renewals.
    pub(super) fn hold_time(&self) -> Duration {
        if self.dice.chance(4) && !self.is_recovering() {
            self.dice.up_to(self.plan().ttl * 3 / 2)
        } else {
            self.dice.any_scale_up_to(self.plan().pause * 4)
        }
    }

    pub(super) fn repeat<'a>(
        &'a self,
        step: impl AsyncFn(&'a Self) + 'a,
    ) -> LocalBoxFuture<'a, ()> {
        let task = async move {
            loop {
                sleep(self.dice.up_to(self.plan().pause * 2)).await;
                step(self).await;
            }
        };
        task.boxed_local()
    }

    /// Makes a call, which it cancels at a random time in one case out of ten, and records the outcome.
    pub(super) async fn call<T, E: Into<Outcome>>(
        &self,
        call: Call,
        future: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Outcome> {
        let since = self.now();
        let future = Box::pin(future.map(|result| result.map_err(Into::into)));
        let result = if self.dice.chance(10) && !self.is_recovering() {
            let limit = self.dice.any_scale_up_to(self.plan().pause * 2);
            timeout(limit, future).await.unwrap_or(Err(Outcome::Cancelled))
        } else {
            future.await
        };

        let outcome = match &result {
            Ok(_) => Outcome::Ok,
            Err(outcome) => outcome.clone(),
        };
        self.append(Event::Returned { call, since, outcome });
        result
    }
}

impl From<AcquireError> for Outcome {
    fn from(error: AcquireError) -> Self {
        if error.is_contended() {
            Self::Contended
        } else if error.is_retryable() {
            Self::Unavailable(error.to_string_without_name())
        } else {
            Self::Rejected(error.to_string())
        }
    }
}

impl From<RunError> for Outcome {
    fn from(error: RunError) -> Self {
        if let RunError::Acquire(error) = error { error.into() } else { Self::Lost }
    }
}
