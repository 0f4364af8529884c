//! A held lock, as its holder sees it.

use std::{
    borrow::Borrow,
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
    time::Duration,
};

use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use crate::{
    backend::{
        interface::{Grant, Lease},
        loss,
    },
    types::{
        error::{ExtendError, ReleaseError},
        options::{Defaults, LockOptions},
        owner_id::OwnerId,
        report::NodeReports,
    },
};

/// The guard types, so that each recipe is written once for all of them.
pub(super) trait Guard: Borrow<LockGuard> + Into<LockGuard> {
    const IS_FENCED: bool;

    fn new(grant: Grant, defaults: Arc<Defaults>) -> Self;
}

/// A held lock. Call [`release`](Self::release) when the work is done, and before `main` returns.
///
/// The lock is renewed in the background until then, unless [`without_renewal`](LockOptions::without_renewal) is set.
/// The holder may rely on it for [`remaining`](Self::remaining). [`lost`](Self::lost) tells when it may not any more,
/// and then the lock stays lost.
///
/// A process that stands still for longer than the ttl cannot notice in time that another has the lock.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = quorumlock::sim::SimCluster::new(3);
/// # let locker = quorumlock::Locker::builder().sim(&cluster).new_fleet().connect().await?;
/// # async fn work() {}
/// let guard = locker.acquire("orders:42").await?;
/// tokio::select! {
///     () = work() => guard.release().await?,
///     () = guard.lost() => println!("stopped: another may have the lock by now"),
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Drop
///
/// Dropping releases in the background, and reports no failure. It never blocks and never panics, in or outside a
/// runtime. A program that ends right after leaves the lock to its ttl;
/// [`Locker::shutdown`](crate::Locker::shutdown) waits for what is still being released.
#[must_use = "if unused the lock is released immediately"]
#[clippy::has_significant_drop]
pub struct LockGuard {
    lease: Arc<dyn Lease>,
    /// Shared: a process may hold many locks.
    defaults: Arc<Defaults>,
    /// Entered by nobody: it lasts as long as the guard.
    /// `None` while nobody traces.
    span: Option<Box<Span>>,
}

// A panic in the holder cannot leave the lease half-updated.
impl UnwindSafe for LockGuard {}
impl RefUnwindSafe for LockGuard {}

impl Guard for LockGuard {
    const IS_FENCED: bool = false;

    fn new(Grant { lease, .. }: Grant, defaults: Arc<Defaults>) -> Self {
        lease.loss().granted(lease.name());
        let span: Span = tracing::debug_span!("hold", lock = lease.name());
        Self { lease, defaults, span: (!span.is_disabled()).then(|| Box::new(span)) }
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.lease.release_in_background();
        self.lease.loss().released();
    }
}

impl LockGuard {
    /// Lets a recipe watch the lock while the guard is lent to its closure.
    pub(super) fn lease(&self) -> Arc<dyn Lease> {
        Arc::clone(&self.lease)
    }

    /// How long the lock may still be relied on, from now. Zero once it is lost, and then for ever.
    ///
    /// What it said before a loss stays true: the keys of a lost lock stay until the end that the holder was told, or
    /// until the guard is dropped. Only [`shutdown`](crate::Locker::shutdown) releases them at once.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.lease.remaining()
    }

    /// Whether the lock is lost: its validity has ended, or a majority of the nodes no longer has our
    /// key. Once lost it stays lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.remaining().is_zero()
    }

    /// Resolves when the lock is lost. That is before another client can have it, on the assumptions of
    /// `docs/guarantees.md`.
    ///
    /// That is when a renewal finds that a majority of the nodes no longer has our key, or at the end of the validity.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn lost(&self) {
        loss::lost(&*self.lease).await;
    }

    /// A token that is cancelled when the lock is [`lost`](Self::lost), for tasks of their own. It is
    /// not cancelled by a release.
    #[must_use]
    pub fn lost_token(&self) -> CancellationToken {
        self.lease.loss().listeners().lost.clone()
    }

    /// Resolves when a renewal failed, with what is left of the validity. The renewal is tried again until then.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn at_risk(&self) -> Duration {
        let listeners = self.lease.loss().listeners();
        loop {
            // Asked for before the look, so that what happens in between is not missed.
            let failed = listeners.at_risk.notified();
            if self.lease.loss().is_at_risk() {
                return self.remaining();
            }
            tokio::select! {
                biased;
                () = listeners.lost.cancelled() => return Duration::ZERO,
                () = failed => {}
            }
        }
    }

    /// What is locked.
    #[must_use]
    pub fn resource(&self) -> &str {
        self.lease.name()
    }

    /// The owner id: what the value of the lock's key begins with.
    #[must_use]
    pub fn owner_id(&self) -> OwnerId {
        self.lease.owner()
    }

    /// What each node said when the lock was acquired. Late answers are added as they come in.
    #[must_use]
    pub fn nodes(&self) -> NodeReports {
        self.lease.reports()
    }

    /// Lets the lock live on for `ttl`, measured from before the first node is asked.
    ///
    /// One round: a quorum has to say that the key was still ours. Validity never shrinks: a `ttl`
    /// shorter than what is left changes nothing, and neither does one that goes beyond
    /// [`max_hold`](LockOptions::max_hold). Renewals go on as before.
    ///
    /// # Errors
    ///
    /// [`ExtendError::Lost`] if the lock is gone, now and for ever. [`ExtendError::Inconclusive`] if
    /// too few nodes answered: the lock is held for as long as before, and trying again may help.
    /// [`ExtendError::Options`] for a ttl that cannot work.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: if the future is dropped the guard keeps the validity that it had, though the
    /// keys may live longer.
    pub async fn extend(&mut self, ttl: Duration) -> Result<(), ExtendError> {
        let params = self.defaults.params(LockOptions::new().without_renewal().ttl(ttl))?;
        self.lease.extend(params).await
    }

    /// Releases the lock on every node and waits until a majority has confirmed it, at most for
    /// about a node timeout.
    ///
    /// # Errors
    ///
    /// [`ReleaseError::Lost`] if it was lost before, or if a majority no longer had our key: someone
    /// may have run beside us. [`ReleaseError::Unconfirmed`] if too few nodes answered to say. In
    /// either case there is nothing left to do: nodes that did not answer are told again when they come
    /// back, for as long as the [`Locker`](crate::Locker) or a guard of it exists, and otherwise the
    /// ttl does it.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the release goes on in the background.
    pub async fn release(self) -> Result<(), ReleaseError> {
        let hold = self.span.as_deref().and_then(Span::id);
        let span = tracing::debug_span!(parent: hold, "release", lock = self.resource());
        self.lease.loss().released();
        self.lease.release().instrument(span).await
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("resource", &self.resource())
            .field("owner_id", &self.owner_id())
            .field("remaining", &self.remaining())
            .finish_non_exhaustive()
    }
}
