//! One replica's leadership of one partition.

use std::{
    fmt::Display, future::poll_fn, mem, ops::Deref, panic::AssertUnwindSafe, pin::pin, sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{activity::Activity, failures::QUICK, handle::Handle, plan::INTERVAL};
use crate::{
    backend::{interface::Lease, loss::Role},
    client::{
        guard::fenced_guard::FencedGuard,
        leader::election::{overdue, step_down},
        locker::cancellation::while_held,
    },
    runtime::due_after,
};

/// The lock of one partition, which [`Locker::lead_partitions_until`](crate::Locker::lead_partitions_until)
/// passes to its closure. It dereferences to a [`FencedGuard`].
///
/// The partition is neither released nor started again until every clone of its `Arc` has been
/// dropped. To store it elsewhere, use [`Arc::downgrade`].
///
/// When the work ends, the remaining clones see a [stop request](Self::is_stop_requested), which also
/// cancels their [`cancellation_token`](crate::LockGuard::cancellation_token). Unless the work has returned `Ok`, they also see the lock as [lost](crate::LockGuard::lost), although they
/// still keep other replicas from acquiring it.
#[derive(Debug)]
pub struct PartitionGuard {
    held: Arc<Held>,
    stop: CancellationToken,
    activity: Arc<Activity>,
    /// Whether the work can pass the guard to other tasks.
    is_shared: bool,
}

/// The lock that a term shares with its guard.
#[derive(Debug)]
struct Held {
    guard: FencedGuard,
    /// Tells the balancer that the term has ended.
    _ended: DropGuard,
}

impl PartitionGuard {
    /// Returns `true` if the partition has to move, or this replica is draining. The work then keeps
    /// the lock for the [drain timeout](crate::Partitions::drain_timeout), or for 5 s under
    /// [`lead_partitions`](crate::Locker::lead_partitions).
    ///
    /// Also returns `true` once the lock is lost or the work has ended, so that blocking code stops too.
    #[must_use]
    pub fn is_stop_requested(&self) -> bool {
        // Work that checks the signal can react to it, so it does not count as blocked.
        self.activity.step();
        self.stop.is_cancelled() || self.is_lost()
    }

    /// Waits until [`is_stop_requested`](Self::is_stop_requested) returns `true`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn stop_requested(&self) {
        if self.stop.run_until_cancelled(self.lost()).await.is_none() {
            self.loss().after_signal().await;
        }
    }

    /// A shutdown does not release the lock while the result has a clone.
    pub(super) fn into_shared(mut self) -> Arc<Self> {
        self.loss().usage.unstoppable.increment();
        self.is_shared = true;
        Arc::new(self)
    }
}

impl Drop for PartitionGuard {
    fn drop(&mut self) {
        if self.is_shared {
            self.loss().usage.unstoppable.decrement();
        }
    }
}

impl Deref for PartitionGuard {
    type Target = FencedGuard;

    fn deref(&self) -> &FencedGuard {
        &self.held.guard
    }
}

/// A lock that the balancer has acquired, and whose work has yet to start.
pub(super) struct Term {
    held: Arc<Held>,
    stop: CancellationToken,
    activity: Arc<Activity>,
    partition: usize,
    drain_timeout: Duration,
    draining: CancellationToken,
}

impl Term {
    pub(super) fn new(
        guard: FencedGuard,
        handle: &Handle,
        partition: usize,
        drain_timeout: Duration,
        draining: CancellationToken,
    ) -> Self {
        Self {
            held: Arc::new(Held { guard, _ended: handle.ended.clone().drop_guard() }),
            stop: handle.stop.clone(),
            activity: Arc::clone(&handle.activity),
            partition,
            drain_timeout,
            draining,
        }
    }

    /// Runs `work` until it returns, panics, loses its lock or is overdue, and then releases the lock.
    pub(super) async fn run<E: Display>(
        self,
        work: impl AsyncFnOnce(PartitionGuard, usize) -> Result<(), E>,
    ) {
        let lease = self.held.guard.lend();
        // The balancer counts the partition until its release is due, but the guard's clones stop earlier.
        let _stop_on_drop = self.stop.clone().drop_guard();
        // Signals the end of the term to the tasks that still have its guard, even if it is aborted.
        let stop = mem::DropGuard::new(self.stop.child_token(), |stop| {
            lease.loss().end_guard();
            stop.cancel();
        });
        lease.loss().set_role(Role::Leader);
        tracing::info!(name = lease.name(), token = %self.held.guard.token(), "became leader");

        let visible_until = due_after(INTERVAL);
        self.work(&lease, stop.clone(), work).await;

        // Stop the tasks that the work has spawned, even if the release has to wait.
        drop(stop);

        // If no other replica saw this term, all of them would adopt the partition.
        if !lease.remaining().is_zero() && Instant::now() < visible_until {
            self.draining.run_until_cancelled(sleep_until(visible_until)).boxed().await;
        }

        // If a task still has the guard, dropping it there releases the lock.
        if let Some(guard) = Arc::into_inner(self.held).map(|held| held.guard) {
            step_down(&*lease, guard.into()).boxed().await;
        }
    }

    async fn work<E: Display>(
        &self,
        lease: &Arc<dyn Lease>,
        stop: CancellationToken,
        work: impl AsyncFnOnce(PartitionGuard, usize) -> Result<(), E>,
    ) {
        let name = lease.name();
        let guard = PartitionGuard {
            held: Arc::clone(&self.held),
            stop,
            activity: Arc::clone(&self.activity),
            is_shared: false,
        };
        let started = Instant::now();
        let working = async {
            let work = pin!(work(guard, self.partition));
            if let Some(Err(error)) = while_held(lease, work).await.result() {
                // Work that fails has no more stopped its tasks than work that is cancelled.
                lease.loss().set_lent(true);
                self.record_failure(started);
                tracing::warn!(name, %error, "the partition's work failed, and will start again");
            }
        };
        // A panic that propagated would end this replica's other partitions, and then those of each
        // replica that takes this one over.
        let mut working = pin!(AssertUnwindSafe(working).catch_unwind());
        let counted =
            poll_fn(|context| self.activity.during_poll(|| working.as_mut().poll(context)));

        let limit = self.drain_timeout;
        tokio::select! {
            biased;
            ended = counted => {
                if ended.is_err() {
                    self.record_failure(started);
                    tracing::warn!(name, "the partition's work panicked, and will start again");
                }
            }
            () = overdue(self.stop.cancelled(), limit).boxed() => {
                tracing::warn!(name, ?limit, "cancelled the partition's work, because it did not return after stop_requested");
            }
        }
    }

    fn record_failure(&self, started: Instant) {
        if started.elapsed() < QUICK {
            self.activity.record_quick_failure();
        }
    }
}
