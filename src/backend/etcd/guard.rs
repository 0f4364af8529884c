//! A held lock on etcd, as its holder sees it.

use std::{fmt, time::Duration};

use tokio_util::sync::CancellationToken;

use super::queue::Claim;
use crate::{
    backend::loss::{self, Expiring},
    types::{error::ReleaseError, fencing_token::FencingToken, resource::Resource},
};

/// A held lock with a fencing token. Call [`release`](Self::release) when the work is done, and before `main` returns.
///
/// What it promises is what a [`LockGuard`](crate::LockGuard) does.
///
/// # Drop
///
/// Dropping releases in the background, and reports no failure. It never blocks and never panics, in or outside a
/// runtime. A program that ends right after leaves the lock to its ttl.
#[must_use = "if unused the lock is released immediately"]
#[clippy::has_significant_drop]
pub struct EtcdGuard {
    pub(super) claim: Claim,
    pub(super) resource: Resource,
}

impl EtcdGuard {
    /// The number of this holder, larger than that of every holder before: the create revision of the lock's key.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        FencingToken::new(self.claim.revision.unsigned_abs())
    }

    /// How long the lock may still be relied on, from now. Zero once it is lost, and then for ever.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.claim.lease.remaining()
    }

    /// Whether the lock is lost. Once lost it stays lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.remaining().is_zero()
    }

    /// Resolves when the lock is lost: before another client can have it, if no clock runs much faster than the others.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn lost(&self) {
        loss::lost(&*self.claim.lease).await;
    }

    /// A token that is cancelled when the lock is [`lost`](Self::lost), for tasks of their own. It is not cancelled by a
    /// release.
    #[must_use]
    pub fn lost_token(&self) -> CancellationToken {
        self.claim.lease.loss().listeners().lost.clone()
    }

    /// What is locked.
    #[must_use]
    pub fn resource(&self) -> &str {
        self.resource.name()
    }

    /// Releases the lock, and waits until etcd has confirmed it.
    ///
    /// # Errors
    ///
    /// [`ReleaseError::Lost`] if it was lost before: someone may have run beside us. [`ReleaseError::Unconfirmed`] if no
    /// member answered: etcd is told again in the background, and otherwise the ttl does it.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the release goes on in the background.
    pub async fn release(self) -> Result<(), ReleaseError> {
        self.claim.release().await
    }
}

impl fmt::Debug for EtcdGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdGuard")
            .field("resource", &self.resource)
            .field("token", &self.token())
            .field("remaining", &self.remaining())
            .finish_non_exhaustive()
    }
}
