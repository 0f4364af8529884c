//! Shuts a client down.
//!
//! 1. New acquisitions fail, and finished jobs get some time to be recorded.
//! 2. Every guard reports a loss, which [cancels](Shutdown::cancel_work) the running work.
//! 3. The locks of work that does not stop are [left to expire](Shutdown::keep_locks_in_use).
//! 4. The backend releases all other locks.
//!
//! Every step is idempotent. Each caller runs all of them, because the client's runtime may be
//! blocked or gone.

use std::{mem::DropGuard, sync::Arc, time::Duration};

use futures::FutureExt;
use tokio::time::sleep;

use super::Locker;
use crate::{
    backend::{interface::Lease, telemetry::metrics::Reason},
    runtime::{boxed_sync, is_in_runtime},
    types::Drained,
};

/// How long cancelled work gets to yield, and to drop the clones of its guard.
const CANCELLATION_TIME: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_LOGGED_NAMES: usize = 20;

impl Locker {
    /// Cancels all running work, releases the locks, and closes the connections.
    ///
    /// Call this last, after your work has [finished](crate::guide#shutdown). Leaders step down, and
    /// any remaining guards report their locks as lost. Acquisitions on any clone of this client
    /// fail with [`AcquireError::ShutDown`](crate::AcquireError::ShutDown). Any locks that they were
    /// granted are released, even if their futures are no longer polled.
    ///
    /// The call waits up to 2 s for finished jobs to be recorded, and about 2 s for the nodes to
    /// confirm the releases. Concurrent calls wait for the same shutdown.
    ///
    /// # Running work
    ///
    /// A closure or future that still runs under a lock is cancelled. The client logs a warning, and
    /// lists that lock in [`Drained::cancelled`]. An [`Election`](crate::Election) or a guard
    /// without [`run`](crate::LockGuard::run) does not count as work.
    ///
    /// Cancellation cannot stop work that blocks its thread, or that has a clone of a
    /// [`PartitionGuard`](crate::PartitionGuard). Such work gets 500 ms to react to the loss. Its
    /// lock is then left to expire, normally after at least half the TTL. Work that calls this
    /// method itself does not keep its lock. Neither does a task that a closure has spawned without such
    /// a clone, even with `spawn_blocking`; use `block_in_place` instead.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the shutdown continues in the background.
    pub async fn shutdown(&self) -> Drained {
        let shutdown = Shutdown { locker: self.clone(), own: self.context.held.all_enclosing() };

        // The steps use tokio timers.
        if !is_in_runtime() {
            let drained = self.background.spawn_untracked(shutdown.run()).await;
            return drained.unwrap_or_else(|_| Drained {
                cancelled: self.background.cancelled.get().cloned().unwrap_or_default(),
                unanswered: Vec::new(),
            });
        }

        // If the caller is cancelled, the shutdown is repeated on the client's runtime.
        let unfinished = DropGuard::new(shutdown.clone(), |shutdown| {
            let background = Arc::clone(&shutdown.locker.background);
            drop(background.spawn_untracked(shutdown.run()));
        });
        // `shared` makes the future `Sync`.
        let drained = boxed_sync(shutdown.run().boxed().shared()).await;
        DropGuard::dismiss(unfinished);
        drained
    }
}

#[derive(Clone)]
struct Shutdown {
    locker: Locker,
    /// The locks under which the caller runs.
    own: Vec<Arc<dyn Lease>>,
}

impl Shutdown {
    async fn run(self) -> Drained {
        let Locker { background, backend, .. } = &self.locker;
        background.close().await;
        let cancelled = background.cancelled.get_or_init(|| self.cancel_work()).clone();
        self.keep_locks_in_use().await;
        let unanswered = backend.shutdown().await;
        background.stop();
        Drained { unanswered, cancelled }
    }

    /// Signals the loss of every lock, and returns the names of those that had work.
    fn cancel_work(&self) -> Vec<String> {
        let leases = self.locker.context.held.close();

        let mut names = Vec::new();
        for lease in &leases {
            let has_work = lease.loss().interrupt();
            if has_work {
                names.push(lease.name().to_owned());
            }
        }
        names.sort();

        // Logged before the work is woken, because its error may end the process.
        if !names.is_empty() {
            warn(
                &names,
                "the shutdown cancelled running work; before calling shutdown, wait for every task \
                 that runs under a lock and for every _until method, or give them more time",
            );
        }
        for lease in &leases {
            lease.loss().notify(Reason::ShutDown);
        }
        names
    }

    /// Waits briefly for work that cannot be cancelled, and then exempts its locks from the release.
    async fn keep_locks_in_use(&self) {
        let mut leases = self.locker.context.held.valid();
        let is_own = |lease: &_| self.own.iter().any(|own| Arc::ptr_eq(own, lease));
        leases.retain(|lease| is_in_use(lease) && !is_own(lease));
        if leases.is_empty() {
            return;
        }

        let stopped = || until_unused(leases.clone());
        self.locker.background.wait_for(CANCELLATION_TIME, stopped).await;

        let mut names = Vec::new();
        for lease in leases.iter().filter(|lease| is_in_use(lease)) {
            lease.leave_to_expire();
            names.push(lease.name().to_owned());
        }
        names.sort();

        if !names.is_empty() {
            warn(
                &names,
                "the shutdown cannot stop blocking work or a task that has a clone of a partition's \
                 guard, so their locks are left to expire; drop the clones first, or end the process \
                 with std::process::exit, because such work can overlap with the next holder",
            );
        }
    }
}

fn is_in_use(lease: &Arc<dyn Lease>) -> bool {
    !lease.loss().usage.unstoppable.is_zero() && !lease.remaining().is_zero()
}

async fn until_unused(leases: Vec<Arc<dyn Lease>>) {
    while leases.iter().any(is_in_use) {
        sleep(POLL_INTERVAL).await;
    }
}

fn warn(names: &[String], message: &str) {
    let locks = names.get(..MAX_LOGGED_NAMES).unwrap_or(names);
    tracing::warn!(count = names.len(), ?locks, "{message}");
}
