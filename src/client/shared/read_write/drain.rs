//! Waits for the readers of a read/write lock, by acquiring and releasing each slot.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, future::try_join_all, stream::FuturesUnordered};
use tokio_util::sync::CancellationToken;

use crate::{
    client::{locker::Locker, slots::Slots},
    types::AcquireError,
};

/// The result of trying each slot without waiting.
struct Remainder {
    undrained: BTreeSet<usize>,
    /// The latest reason why a slot could not be drained.
    failure: Option<AcquireError>,
}

impl Locker {
    /// Passes through the free slots first, and then waits up to `wait` for the others.
    pub(super) async fn drain(&self, slots: &Slots, wait: Duration) -> Result<(), AcquireError> {
        let called = self.clock.now();
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();

        let locker = self.clone();
        let all_slots = slots.clone();
        // The first pass runs in the background, so that a writer that is not being polled keeps no
        // share of the limit on concurrent requests.
        let first_pass = self.background.spawn(async move {
            let is_final = wait.is_zero();
            let pass = cancel.run_until_cancelled(locker.drain_free_slots(&all_slots, is_final));
            locker.background.until_closing(pass).await.flatten()
        });
        let Ok(Some(Remainder { undrained, failure })) = first_pass.await else {
            return Err(self.background.stop_reason());
        };

        let left = wait.saturating_sub(self.clock.now().since(called));
        let drained = match failure {
            // No time is left to wait, so the failure of the first pass is final.
            Some(error) if left.is_zero() => Err(error),
            Some(_) | None => {
                let waited = self.wait_for_readers(slots, undrained, left).await;
                waited.map_err(AcquireError::timed_out)
            }
        };
        drained.map_err(|error| error.shared().held_because(|| self.readers(slots).to_owned()))
    }

    async fn wait_for_readers(
        &self,
        slots: &Slots,
        undrained: BTreeSet<usize>,
        wait: Duration,
    ) -> Result<(), AcquireError> {
        if !undrained.is_empty() {
            let lock = slots.name.as_str();
            tracing::debug!(lock, slots = undrained.len(), "writer is waiting for read slots");
        }
        let passes = try_join_all(undrained.into_iter().map(|slot| self.pass(slots, slot, wait)));
        self.background.until_closing(passes).await.ok_or(AcquireError::ShutDown)??;
        Ok(())
    }

    /// Tries each slot without waiting. Stops at the first outage, or at the first reader if `is_final`.
    async fn drain_free_slots(&self, slots: &Slots, is_final: bool) -> Remainder {
        let attempt = async |slot: usize| {
            let _share = self.fan_out.acquire().await;
            (slot, self.pass(slots, slot, Duration::ZERO).await)
        };
        let mut attempts: FuturesUnordered<_> = slots.all().map(attempt).collect();

        let mut undrained: BTreeSet<_> = slots.all().collect();
        let mut failure = None;
        while let Some((slot, result)) = attempts.next().await {
            match result {
                Ok(()) => drop(undrained.remove(&slot)),
                Err(error) if is_final || !error.is_contended() => {
                    return Remainder { undrained, failure: Some(error) };
                }
                Err(error) => failure = Some(error),
            }
        }
        Remainder { undrained, failure }
    }

    /// Acquires and releases a slot, which proves that its reader has left.
    async fn pass(&self, slots: &Slots, slot: usize, wait: Duration) -> Result<(), AcquireError> {
        slots.acquire(&*self.backend, slot, wait).await?.lease.release().await.ok();
        Ok(())
    }

    /// Explains why a writer could not drain the slots.
    fn readers(&self, slots: &Slots) -> &'static str {
        if slots.all().any(|slot| self.context.held.contains(&slots.lock_name(slot))) {
            "this client holds it for reading, in this task or another, and a read lock cannot be upgraded"
        } else {
            "held by readers"
        }
    }
}
