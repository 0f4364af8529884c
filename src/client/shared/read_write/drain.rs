//! Waits for the readers of a read/write lock, by acquiring and releasing each slot.

use std::{collections::BTreeSet, time::Duration};

use futures::{FutureExt, StreamExt, future::try_join_all, stream};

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
        let first_pass = self.drain_free_slots(slots, wait.is_zero());
        let Remainder { undrained, failure } =
            self.background.until_closing(first_pass).await.ok_or(AcquireError::ShutDown)?;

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
        let attempt =
            |slot| self.pass(slots, slot, Duration::ZERO).map(move |result| (slot, result));
        let mut attempts =
            stream::iter(slots.all()).map(attempt).buffer_unordered(self.backend.max_fan_out());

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
