//! One replica's leadership of one partition.

use std::{
    fmt::Display,
    future::poll_fn,
    ops::Deref,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::FutureExt;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::plan::INTERVAL;
use crate::{
    backend::{interface::Lease, loss::Role},
    client::{
        guard::fenced_guard::FencedGuard, leader::election::step_down, locker::run::while_held,
    },
    runtime::due_after,
};

/// The lock of one partition, which [`Locker::lead_partitions_until`](crate::Locker::lead_partitions_until)
/// passes to its closure. It dereferences to a [`FencedGuard`].
///
/// The partition is neither released nor started again until every clone of its `Arc` has been
/// dropped. To store it elsewhere, use [`Arc::downgrade`].
///
/// Once the work has been cancelled, [`lost`](crate::LockGuard::lost) resolves too, so that the tasks
/// with a clone stop. [`is_lost`](crate::LockGuard::is_lost) stays `false` while they keep the lock.
#[derive(Debug)]
pub struct PartitionGuard {
    pub(super) guard: FencedGuard,
    pub(super) stop: CancellationToken,
    /// Incremented before and after each poll of the work.
    pub(super) polls: Arc<AtomicU64>,
    /// Tells the balancer that the term has ended.
    pub(super) _ended: DropGuard,
}

impl PartitionGuard {
    /// Returns `true` if the partition has to move, or this replica is draining. The work then keeps
    /// the lock for the [drain timeout](crate::Partitions::drain_timeout), or for 5 s under
    /// [`lead_partitions`](crate::Locker::lead_partitions).
    ///
    /// Also returns `true` once the lock is lost or the work is cancelled, so that blocking code stops too.
    #[must_use]
    pub fn is_stop_requested(&self) -> bool {
        // Work that checks the signal can react to it, so it does not count as blocked.
        self.polls.fetch_add(2, Ordering::Relaxed);
        self.stop.is_cancelled() || self.guard.is_lost()
    }

    /// Waits until [`is_stop_requested`](Self::is_stop_requested) returns `true`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn stop_requested(&self) {
        self.stop.run_until_cancelled(self.guard.lost()).await;
    }
}

impl Deref for PartitionGuard {
    type Target = FencedGuard;

    fn deref(&self) -> &FencedGuard {
        &self.guard
    }
}

/// A lock that the balancer has acquired, and whose work has yet to start.
pub(super) struct Term {
    pub(super) guard: Arc<PartitionGuard>,
    pub(super) partition: usize,
    pub(super) drain_timeout: Duration,
    pub(super) draining: CancellationToken,
}

impl Term {
    /// Runs `work` until it returns, panics, loses its lock or is overdue, and then releases the lock.
    pub(super) async fn run<E: Display>(
        self,
        work: impl AsyncFnOnce(Arc<PartitionGuard>, usize) -> Result<(), E>,
    ) {
        let lease = self.guard.lend();
        let _ending = Ending { lease: &*lease, stop: self.guard.stop.clone() };
        lease.loss().set_role(Role::Leader);
        tracing::info!(name = lease.name(), token = %self.guard.token(), "became leader");

        let visible_until = due_after(INTERVAL);
        self.work(&lease, work).await;

        // Stop the tasks that the work has spawned, even if the release has to wait.
        lease.loss().end_guard();

        // If no other replica saw this term, all of them would adopt the partition.
        if !self.guard.is_lost() && Instant::now() < visible_until {
            self.draining.run_until_cancelled(sleep_until(visible_until)).boxed().await;
        }

        // If a blocking task still has the guard, dropping it there releases the lock.
        if let Some(guard) = Arc::into_inner(self.guard).map(|term| term.guard) {
            step_down(&*lease, guard.into()).boxed().await;
        }
    }

    async fn work<E: Display>(
        &self,
        lease: &Arc<dyn Lease>,
        work: impl AsyncFnOnce(Arc<PartitionGuard>, usize) -> Result<(), E>,
    ) {
        let name = lease.name();
        let working = async {
            let work = pin!(work(Arc::clone(&self.guard), self.partition));
            if let Some(Err(error)) = while_held(lease, work).await {
                tracing::warn!(name, %error, "the partition's work failed, and will start again");
            }
        };
        // A panic that propagated would end this replica's other partitions, and then those of each
        // replica that takes this one over.
        let mut working = pin!(AssertUnwindSafe(working).catch_unwind());
        let counted = poll_fn(|context| {
            self.guard.polls.fetch_add(1, Ordering::Relaxed);
            let poll = working.as_mut().poll(context);
            self.guard.polls.fetch_add(1, Ordering::Relaxed);
            poll
        });

        let limit = self.drain_timeout;
        let stop = self.guard.stop.clone();
        let overdue = async move {
            stop.cancelled().await;
            sleep(limit).await;
        };
        tokio::select! {
            biased;
            ended = counted => {
                if ended.is_err() {
                    tracing::warn!(name, "the partition's work panicked, and will start again");
                }
            }
            () = overdue.boxed() => {
                tracing::warn!(name, ?limit, "cancelled the partition's work, because it did not return after stop_requested");
            }
        }
    }
}

/// Signals the end of a term to the tasks that still have its guard, even if the term is aborted.
struct Ending<'a> {
    lease: &'a dyn Lease,
    stop: CancellationToken,
}

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.lease.loss().end_guard();
        self.stop.cancel();
    }
}
