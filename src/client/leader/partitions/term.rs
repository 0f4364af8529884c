//! One replica's leadership of one partition.

use std::{ops::Deref, panic::AssertUnwindSafe, pin::pin, time::Duration};

use futures::FutureExt;
use tokio::time::{sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::plan::INTERVAL;
use crate::{
    backend::loss::Role,
    client::{
        guard::fenced_guard::FencedGuard, leader::election::step_down, locker::run::while_held,
    },
    runtime::due_after,
};

/// How long work may continue after the signal to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The lock of one partition, which [`Locker::lead_partitions`](crate::Locker::lead_partitions)
/// passes to its closure. It dereferences to a [`FencedGuard`].
#[derive(Debug)]
pub struct PartitionGuard {
    pub(super) guard: FencedGuard,
    pub(super) partition: usize,
    pub(super) stop: CancellationToken,
    /// Until this is cancelled, the partition counts towards the replica's share.
    pub(super) ended: CancellationToken,
}

impl PartitionGuard {
    /// Returns `true` if the partition has to move to another replica. The work then has 5 s to
    /// return, during which it keeps the lock.
    #[must_use]
    pub fn is_stop_requested(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Waits until [`is_stop_requested`](Self::is_stop_requested) returns `true`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn stop_requested(&self) {
        self.stop.cancelled().await;
    }

    async fn overdue(&self) {
        self.stop_requested().await;
        sleep(STOP_TIMEOUT).await;
    }
}

impl Deref for PartitionGuard {
    type Target = FencedGuard;

    fn deref(&self) -> &FencedGuard {
        &self.guard
    }
}

/// Runs `work` until it returns, panics, loses its lock or is overdue, and then releases the lock.
pub(super) async fn run(term: PartitionGuard, work: impl AsyncFnOnce(&PartitionGuard, usize)) {
    let lease = term.lend();
    let name = lease.name();
    lease.loss().set_role(Role::Leader);
    tracing::info!(name, token = %term.token(), "became leader");

    let visible_until = due_after(INTERVAL);
    let working = async { while_held(&lease, pin!(work(&term, term.partition))).await };
    tokio::select! {
        biased;
        // A panic that propagated would end this replica's other partitions, and then those of each
        // replica that takes this one over.
        ended = AssertUnwindSafe(working).catch_unwind() => {
            if ended.is_err() {
                tracing::warn!(name, "the partition's work panicked, and will start again");
            }
        }
        () = term.overdue().boxed() => {
            tracing::warn!(name, limit = ?STOP_TIMEOUT, "cancelled the work of a moving partition, because it did not return after stop_requested");
        }
    }

    // Stop the tasks that the work has spawned, even if the release has to wait.
    lease.loss().end_guard();

    // If no other replica saw this term, all of them would adopt the partition.
    if !term.is_lost() {
        sleep_until(visible_until).boxed().await;
    }
    step_down(&*lease, term.guard.into()).boxed().await;
    term.ended.cancel();
}
