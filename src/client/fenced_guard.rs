//! A held lock with a number that orders its holders.

use std::{
    borrow::Borrow,
    fmt,
    ops::{Deref, DerefMut},
    sync::Arc,
};

use super::guard::{Guard, LockGuard};
use crate::{
    backend::interface::Grant,
    types::{error::ReleaseError, fencing_token::FencingToken, options::Defaults},
};

/// A held lock with a fencing token: a [`LockGuard`], and a number that is larger than that of every holder before.
///
/// A token protects nothing by itself. What is written under the lock has to refuse smaller ones, as the resources in
/// [`fenced`](crate::fenced) do.
///
/// Tokens of one resource are unique. If one acquisition returned before another began, its token is smaller. That
/// rests on no clock as long as no node forgets what it answered.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = quorumlock::sim::SimCluster::new(3);
/// # let locker = quorumlock::Locker::builder().sim(&cluster).new_fleet().connect().await?;
/// use quorumlock::fenced::memory::Resources;
///
/// let balances = Resources::<i64>::new();
/// let late = locker.acquire_fenced("account:7").await?.token(); // its guard is dropped here
///
/// let guard = locker.acquire_fenced("account:7").await?;
/// balances.write("account:7", guard.token(), |balance| *balance += 100)?;
/// assert!(balances.write("account:7", late, |balance| *balance = 0).is_err());
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Drop
///
/// As for [`LockGuard`].
#[must_use = "if unused the lock is released immediately"]
#[clippy::has_significant_drop]
pub struct FencedGuard {
    guard: LockGuard,
    token: FencingToken,
    was_raised: bool,
}

impl Guard for FencedGuard {
    const IS_FENCED: bool = true;

    fn new(grant: Grant, defaults: Arc<Defaults>) -> Self {
        Self {
            token: grant.token,
            was_raised: grant.was_raised,
            guard: LockGuard::new(grant, defaults),
        }
    }
}

impl FencedGuard {
    /// The number of this holder, to be given to whatever is written to.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.token
    }

    /// Whether the nodes' counters did not agree, so that a second round was needed. Rare for a resource in steady use.
    #[must_use]
    pub fn was_raised(&self) -> bool {
        self.was_raised
    }

    /// As [`LockGuard::release`].
    ///
    /// # Errors
    ///
    /// As for [`LockGuard::release`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the release goes on in the background.
    pub async fn release(self) -> Result<(), ReleaseError> {
        self.guard.release().await
    }
}

impl Deref for FencedGuard {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        &self.guard
    }
}

impl DerefMut for FencedGuard {
    fn deref_mut(&mut self) -> &mut LockGuard {
        &mut self.guard
    }
}

impl Borrow<LockGuard> for FencedGuard {
    fn borrow(&self) -> &LockGuard {
        &self.guard
    }
}

/// The same held lock, without its token.
impl From<FencedGuard> for LockGuard {
    fn from(fenced: FencedGuard) -> Self {
        fenced.guard
    }
}

impl fmt::Debug for FencedGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FencedGuard")
            .field("token", &self.token)
            .field("guard", &self.guard)
            .finish_non_exhaustive()
    }
}
