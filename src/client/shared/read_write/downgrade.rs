//! Turns a writer into a reader. The writer holds the gate, so it takes a slot as any reader would.

use std::sync::Arc;

use futures::FutureExt;

use super::{READ_LOCK, WRITE_LOCK};
use crate::{
    client::{
        guard::{LockGuard, fenced_guard::FencedGuard},
        locker::Locker,
    },
    types::{AcquireError, ExtendError, LockOptions, error_debug::debug_as_display},
};

/// The error returned by [`Locker::downgrade`]. Dropping it releases the guard.
#[derive(thiserror::Error)]
#[error("cannot downgrade {:?}: {cause}", .guard.resource())]
#[non_exhaustive]
pub struct DowngradeError {
    /// The guard that was passed in.
    pub guard: FencedGuard,
    /// Why the call failed.
    pub cause: DowngradeFailure,
}

/// The cause of a [`DowngradeError`].
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DowngradeFailure {
    /// The guard was not returned by [`Locker::write`].
    #[error("its guard was not returned by `write`")]
    NotAWriter,
    /// The guard belongs to another client, whose servers may differ.
    #[error("its guard belongs to another client; call `downgrade` on that one")]
    OtherClient,
    /// The lock was lost, so another writer may have entered.
    #[error("the lock was lost")]
    Lost,
    /// Too few servers confirmed that the write lock is still held. The call can be repeated.
    #[error(transparent)]
    Unconfirmed(ExtendError),
    /// The read lock could not be acquired.
    #[error(transparent)]
    Acquire(#[from] AcquireError),
}

debug_as_display!(DowngradeError, DowngradeFailure);

impl Locker {
    /// Exchanges a guard from [`write`](Self::write) for a read guard. No writer can enter in between.
    ///
    /// The read guard has the options of `self`, such as its TTL.
    /// During an outage, the call waits for the read lock up to the client's wait timeout. It then
    /// confirms the write lock on the servers, which it tries only once.
    ///
    /// # Errors
    ///
    /// Every [`DowngradeError`] contains the write guard.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the guard, which releases the lock in the background.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// # async fn import() {}
    /// # async fn export() {}
    /// let writer = locker.write("catalog").await?;
    /// writer.run(import()).await?;
    /// let reader = locker.downgrade(writer).await?;
    /// reader.run(export()).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[expect(clippy::result_large_err, reason = "the error returns the guard")]
    pub async fn downgrade(&self, guard: FencedGuard) -> Result<LockGuard, DowngradeError> {
        // Awaiting the gate's release could outlast the slot, and leave no guard to return.
        let slot = self.slot_under(&guard).boxed().await;
        slot.map_err(|cause| DowngradeError { guard, cause })
    }

    async fn slot_under(&self, gate: &LockGuard) -> Result<LockGuard, DowngradeFailure> {
        let Some((WRITE_LOCK, name)) = &gate.context.subject else {
            return Err(DowngradeFailure::NotAWriter);
        };
        if !Arc::ptr_eq(&gate.context.held, &self.context.held) {
            return Err(DowngradeFailure::OtherClient);
        }

        let called = self.clock.now();
        let params = self.default_params().map_err(AcquireError::from)?;
        let slots = self.read_slots(name).map_err(AcquireError::from)?;
        let reader = self.acquiring(READ_LOCK, name).provisional();
        let slot = gate.run_step(reader.take_slot(&slots, params.wait)).await;
        let slot = slot.ok_or(DowngradeFailure::Lost)??;

        confirm(gate).await?;
        if slot.is_lost() {
            return Err(self.expired(&slot, &params, self.clock.now().since(called)).into());
        }
        slot.loss().hand_over();
        Ok(slot)
    }
}

/// Checks the gate on the servers. If an operator has freed or revoked it, its next renewal would
/// fail, but that of the slot never would.
async fn confirm(gate: &LockGuard) -> Result<(), DowngradeFailure> {
    let params = gate.context.params(&LockOptions::new()).map_err(AcquireError::from)?;
    match gate.lease().extend(params).await {
        Err(error) if error.is_lost() => Err(DowngradeFailure::Lost),
        result => result.map_err(DowngradeFailure::Unconfirmed),
    }
}
