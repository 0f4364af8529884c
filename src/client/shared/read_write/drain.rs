//! Waits for the readers of a read/write lock, by acquiring and releasing each slot.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, future::try_join_all, stream::FuturesUnordered};
use tokio_util::sync::CancellationToken;

use crate::{
    client::{locker::Locker, slots::Slots},
    types::AcquireError,
};

/// The slots that have not been drained, and the reason.
type Remainder = (BTreeSet<usize>, Option<AcquireError>);

impl Locker {
    pub(super) async fn drain(&self, slots: &Slots, wait: Duration) -> Result<(), AcquireError> {
        let (called, cancel) = (self.clock.now(), CancellationToken::new());
        let _cancel_on_drop = cancel.clone().drop_guard();
        let (locker, owned) = (self.clone(), slots.clone());
        // In the background, so that a writer that is not being polled keeps no share of the limit.
        let first_pass = self.background.spawn(async move {
            let pass = cancel.run_until_cancelled(locker.drain_free_slots(&owned, wait.is_zero()));
            locker.background.until_closing(pass).await.flatten()
        });
        let (held, error) =
            first_pass.await.ok().flatten().ok_or_else(|| self.background.stop_reason())?;
        let left = wait.saturating_sub(self.clock.now().since(called));
        let drained = if let Some(error) = error.filter(|_| left.is_zero()) {
            Err(error)
        } else {
            let passes = try_join_all(held.into_iter().map(|slot| self.pass(slots, slot, left)));
            self.background.until_closing(passes).await.ok_or(AcquireError::ShutDown)?.map(drop)
        };
        drained.map_err(|error| error.held_because(|| self.readers(slots).to_owned()))
    }

    /// Tries each slot without waiting. Stops at the first outage, or at the first reader if `is_final`.
    async fn drain_free_slots(&self, slots: &Slots, is_final: bool) -> Remainder {
        let attempt = async |slot: usize| {
            let _share = self.drains.acquire().await;
            (slot, self.pass(slots, slot, Duration::ZERO).await)
        };
        let mut attempts: FuturesUnordered<_> = slots.all().map(attempt).collect();
        let (mut left, mut failure) = (slots.all().collect::<BTreeSet<_>>(), None);
        while let Some((slot, result)) = attempts.next().await {
            match result {
                Ok(()) => drop(left.remove(&slot)),
                Err(error) if is_final || !error.is_contended() => return (left, Some(error)),
                Err(error) => failure = Some(error),
            }
        }
        (left, failure)
    }

    async fn pass(&self, slots: &Slots, slot: usize, wait: Duration) -> Result<(), AcquireError> {
        slots.acquire(&*self.backend, slot, wait).await?.lease.release().await.ok();
        Ok(())
    }

    fn readers(&self, slots: &Slots) -> &'static str {
        if slots.all().any(|slot| self.context.held.contains(&slots.lock_name(slot))) {
            "this client holds it for reading, in this task or another, and a read lock cannot be upgraded"
        } else {
            "held by readers"
        }
    }
}
