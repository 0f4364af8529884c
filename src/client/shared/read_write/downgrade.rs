//! Turns a writer into a reader. The writer holds the gate, so it takes a slot as any reader would.

use std::sync::Arc;

use futures::FutureExt;

use super::{READ_LOCK, WRITE_LOCK};
use crate::{
    client::{
        guard::{LockGuard, fenced_guard::FencedGuard},
        locker::Locker,
    },
    types::{AcquireError, error_debug::debug_as_display},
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
    /// The read lock could not be acquired.
    #[error(transparent)]
    Acquire(#[from] AcquireError),
}

debug_as_display!(DowngradeError, DowngradeFailure);

impl Locker {
    /// Exchanges a guard from [`write`](Self::write) for a read guard. No writer can enter in between.
    ///
    /// The call waits only during an outage, up to the client's wait timeout.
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

        let wait = self.default_params().map_err(AcquireError::from)?.wait;
        let slots = self.read_slots(name).map_err(AcquireError::from)?;
        let reader = self.acquiring(READ_LOCK, name);
        let slot = gate.run(reader.take_slot(&slots, wait)).await;
        Ok(slot.map_err(|_| DowngradeFailure::Lost)??)
    }
}
