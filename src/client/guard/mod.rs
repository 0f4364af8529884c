//! The guard of a held lock.

pub(in crate::client) mod enclosing;
mod held_locks;
mod context;
pub(in crate::client) mod spans;
pub(crate) mod fenced_guard;
pub(crate) mod shared_guard;

use std::{
    borrow::Borrow,
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
    time::Duration,
};

use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

pub(crate) use self::context::GuardContext;
use crate::{
    backend::{
        interface::{Grant, Lease},
        loss::{self, LossSignal},
    },
    runtime::{boxed_sync, is_in_runtime},
    types::{
        ExtendError, FencingToken, LockOptions, LockParams, NodeFailure, NodeOutcome, NodeReports,
        OwnerId, ReleaseError, validity::valid_for,
    },
};

/// The guard types, so that each recipe is written once for all of them.
pub(crate) trait Guard: Borrow<LockGuard> + Into<LockGuard> + Send + 'static {
    const IS_FENCED: bool;

    fn new(grant: Grant, context: Arc<GuardContext>) -> Self;
}

/// A held lock.
///
/// Call [`release`](Self::release) when the work is done, and before `main` returns.
///
/// The lock is renewed in the background unless [`without_renewal`](LockOptions::without_renewal)
/// is set. Renewal can fail, for example in a network partition, so stop the protected work when
/// [`lost`](Self::lost) resolves. [`run`](Self::run) does this for you, and spawned tasks can
/// use a [`cancellation_token`](Self::cancellation_token).
///
/// A process that is paused for longer than the TTL may resume after another client has acquired
/// the lock. Use a [`FencedGuard`](crate::FencedGuard) to have its late writes rejected.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let locker = quorumlock::Locker::open("memory://").await?;
/// # async fn work() {}
/// let guard = locker.acquire("orders:42").await?;
/// guard.run(work()).await?;
/// match guard.release().await {
///     Err(error) if error.is_lost() => return Err(error.into()),
///     // The work is done, and the client retries an unconfirmed release.
///     Ok(()) | Err(_) => {}
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Drop
///
/// Dropping the guard releases the lock in the background and ignores errors. It never blocks or
/// panics, even outside a runtime. If the process exits immediately afterwards, the lock may remain
/// until its TTL expires. [`Locker::shutdown`](crate::Locker::shutdown) waits for pending releases.
#[must_use = "if unused the lock is released immediately"]
#[clippy::has_significant_drop]
pub struct LockGuard {
    lease: Arc<dyn Lease>,
    /// Shared to keep guards small.
    pub(in crate::client) context: Arc<GuardContext>,
    /// Covers the guard's lifetime and is never entered. `None` if tracing is disabled.
    span: Option<Box<Span>>,
    /// `None` unless the acquisition requested a token.
    pub(in crate::client) token: Option<FencingToken>,
}

// A panic in the holder cannot leave the lease half-updated.
impl UnwindSafe for LockGuard {}
impl RefUnwindSafe for LockGuard {}

impl Guard for LockGuard {
    const IS_FENCED: bool = false;

    fn new(Grant { lease, .. }: Grant, context: Arc<GuardContext>) -> Self {
        if context.is_provisional {
            lease.loss().make_provisional();
        }
        lease.loss().granted(lease.name(), context.label(lease.name()), &context.losses);
        let span = spans::hold(lease.name());
        context.held.insert(&lease);

        let span = if span.is_disabled() { None } else { Some(Box::new(span)) };
        Self { lease, context, span, token: None }
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.lease.loss().end_guard();
        self.lease.release_in_background();
        self.context.held.remove(&self.lease);

        if let Some(span) = &self.span {
            spans::end_hold(span, self.token, self.lease.loss());
        }
    }
}

impl LockGuard {
    pub(in crate::client) fn loss(&self) -> &LossSignal {
        self.lease.loss()
    }

    /// Lets a recipe watch the lock while the guard is lent to its closure.
    pub(crate) fn lease(&self) -> Arc<dyn Lease> {
        Arc::clone(&self.lease)
    }

    /// Returns the lease for [`while_held`](super::locker::cancellation::while_held). Call this before the closure,
    /// which may spawn a task and panic before it returns a future.
    pub(crate) fn lend(&self) -> Arc<dyn Lease> {
        self.lease.loss().set_lent(true);
        self.lease.loss().hand_over();
        self.lease()
    }

    /// Restores the validity of a lock that has aged while a recipe waited for other locks. If
    /// that fails, the guard keeps what it has.
    pub(super) async fn refresh(&self, params: &LockParams) {
        if self.remaining() < valid_for(params.ttl, params.drift).mul_f64(0.95) {
            self.lease.extend(*params).await.ok();
        }
    }

    /// Returns the remaining validity: how long the lock is safe to use without another renewal.
    ///
    /// The result is permanently zero once the lock is lost. Detecting a loss does not delete the
    /// lock's remaining keys: they stay until the previously reported validity ends or the guard is
    /// dropped. Only [`shutdown`](crate::Locker::shutdown) releases them earlier.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.lease.usable_for()
    }

    /// Returns `true` if the lock has been [`lost`](Self::lost). A loss is permanent.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.remaining().is_zero()
    }

    /// Waits until the lock is lost.
    ///
    /// A lock is lost when its validity expires, when a renewal finds that its key is gone (on
    /// Redis, from a majority of nodes), or when the client is shut down. Under the
    /// [assumptions](crate::guarantees#mutual-exclusion), this resolves before another client can acquire the lock.
    ///
    /// A missing key is detected by the next renewal, within the renewal interval plus one node
    /// timeout. If too few nodes reply, renewal is retried until the validity ends.
    /// [`max_hold`](LockOptions::max_hold) takes effect immediately, and a shutdown within 2 s,
    /// once pending completion records are written.
    ///
    /// This future depends on the runtime, so it resolves late if the process is paused.
    /// [`remaining`](Self::remaining) reads the clock, and is correct even then.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn lost(&self) {
        let _worker = self.worker();
        boxed_sync(async {
            loss::lost(&*self.lease).await;
            self.loss().after_signal().await;
        })
        .await;
    }

    pub(super) fn worker(&self) -> loss::Worker<'_, dyn Lease> {
        loss::Worker::new(&*self.lease)
    }

    /// Returns a token that is cancelled when this guard is released, dropped, detached or downgraded,
    /// or when the lock is [`lost`](Self::lost).
    ///
    /// Use it to stop spawned tasks that cannot borrow the guard. The token is cancelled before the
    /// release is sent, but **the release does not wait for those tasks**. Await them first, or
    /// fence their reads and writes. Cancelling the token yourself does not affect the lock.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// # async fn reindex() { std::future::pending().await }
    /// let guard = locker.acquire("search:index").await?;
    /// let token = guard.cancellation_token();
    /// let task = tokio::spawn(async move { token.run_until_cancelled(reindex()).await });
    /// drop(guard);
    /// assert_eq!(task.await?, None);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn cancellation_token(&self) -> CancellationToken {
        self.lease.loss().add_worker();
        self.lease.loss().listeners().ended.child_token()
    }

    /// Returns a token that is cancelled when the lock is [`lost`](Self::lost).
    ///
    /// Prefer [`cancellation_token`](Self::cancellation_token), because releasing or dropping the
    /// guard does not cancel this token. The exception is a guard that a method such as
    /// [`Locker::run`](crate::Locker::run) passes to a closure: if that closure is dropped or
    /// panics, the token is cancelled before the release.
    ///
    /// That cancellation does not count as a loss.
    #[must_use]
    pub fn lost_token(&self) -> CancellationToken {
        self.lease.loss().add_worker();
        self.lease.loss().listeners().lost.child_token()
    }

    /// Waits until a renewal fails, and returns the remaining validity.
    ///
    /// Use this as an early warning, for example to save progress. The client keeps retrying, so
    /// the lock may still recover. Resolves immediately if the latest renewal has already failed,
    /// and returns zero if the lock is lost.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn at_risk(&self) -> Duration {
        boxed_sync(async move {
            let listeners = self.loss().listeners();
            loop {
                // Register before checking the flag, so that no notification is missed.
                let failed = listeners.at_risk.notified();
                if self.loss().is_at_risk() {
                    break;
                }
                tokio::select! {
                    biased;
                    () = listeners.lost.cancelled() => break,
                    () = failed => {}
                }
            }
            self.loss().after_signal().await;
            self.remaining()
        })
        .await
    }

    /// Returns the fencing token, or `None` for a reader and for a lock that was acquired without one.
    ///
    /// A [`FencedGuard`](crate::FencedGuard) always has a token, and keeps it when it is converted to
    /// this type. [`Locker::once`](crate::Locker::once) and its variants also request one.
    #[must_use]
    pub fn fencing_token(&self) -> Option<FencingToken> {
        self.token
    }

    /// Returns the name of the lock.
    #[must_use]
    pub fn resource(&self) -> &str {
        self.lease.name()
    }

    /// Returns the ID of this acquisition. On Redis, the lock's value starts with it.
    #[must_use]
    pub fn owner_id(&self) -> OwnerId {
        self.lease.owner()
    }

    /// Returns the nodes' replies to the acquisition, including late replies received so far.
    #[must_use]
    pub fn nodes(&self) -> NodeReports {
        self.lease.reports()
    }

    /// Extends the lock so that it expires `ttl` after the start of this call.
    ///
    /// This is mainly useful with [`without_renewal`](LockOptions::without_renewal), and does not
    /// affect automatic renewal. It never shortens the validity or extends it beyond
    /// [`max_hold`](LockOptions::max_hold).
    ///
    /// On Redis, it takes one round trip, and a quorum must confirm ownership. On etcd, `ttl` must
    /// not exceed the TTL with which the lock was acquired.
    ///
    /// # Errors
    ///
    /// - [`ExtendError::Lost`] if the lock is permanently lost.
    /// - [`ExtendError::Inconclusive`] if too few nodes replied, or outside a tokio runtime. The
    ///   previous validity still applies, and the call can be retried.
    /// - [`ExtendError::Options`] if `ttl` is invalid.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the guard keeps its previous validity, although the servers may have extended
    /// the keys.
    pub async fn extend(&mut self, ttl: Duration) -> Result<(), ExtendError> {
        let params = self.context.defaults.params(LockOptions::new().without_renewal().ttl(ttl))?;
        self.loss().expect_extension();
        let mut result = if self.loss().reason().is_some() {
            Err(ExtendError::Lost { nodes: None })
        } else if is_in_runtime() {
            self.lease.extend(params).await
        } else if self.is_lost() {
            Err(ExtendError::Lost { nodes: None })
        } else {
            Err(ExtendError::Inconclusive { remaining: self.remaining(), nodes: self.no_runtime() })
        };

        if let Err(
            ExtendError::Lost { nodes: Some(nodes) } | ExtendError::Inconclusive { nodes, .. },
        ) = &mut result
        {
            let (action, name) = self.context.describe("extend", self.resource());
            nodes.set_context(&action, name);
        }
        result
    }

    /// Releases the lock and waits for confirmation.
    ///
    /// On Redis, this sends the release to every node and waits up to about one node timeout for a
    /// majority.
    ///
    /// `Ok` means that a quorum still had the holder's key, so no other client acquired the lock in
    /// the meantime. On Redis, this has the following exceptions:
    ///
    /// - For a lock that was never renewed, `Ok` is reliable even if a clock jumps, except during
    ///   the first node timeout after the grant. Votes are still arriving then, so a jump can let
    ///   another client acquire and release the lock unnoticed.
    /// - Renewal restores missing keys. For a renewed lock, `Ok` therefore assumes that no clock
    ///   jumped and no key was deleted manually.
    /// - A data loss before the holder's next renewal undoes a
    ///   [`force_release`](crate::Locker::force_release), a manual deletion or an undetected loss.
    ///   The holder reclaims its lock, and the result can be `Ok` although another client held the
    ///   lock in between.
    ///
    /// If the nodes lose their data and the lock is released before it was reclaimed, the result is
    /// `Unconfirmed`.
    ///
    /// On PostgreSQL and etcd, a release that is sent again, after a failure or a slow reply, cannot
    /// tell whether its first copy freed the lock. The result can then be `Ok` although the lock had
    /// expired or been released by force.
    ///
    /// # Errors
    ///
    /// - [`ReleaseError::Lost`] if the lock was already lost. Another holder may have run
    ///   concurrently. On Redis, also if it expires before the nodes receive the release.
    /// - [`ReleaseError::Unconfirmed`] if too few nodes replied, or outside a tokio runtime. Except
    ///   on Redis, also if the lock was valid at the call, and is reported missing after its validity
    ///   has ended. It may have expired while the release was waiting, or been released by force.
    ///
    /// Neither error requires cleanup. The client retries the release in the background, provided
    /// the [`Locker`](crate::Locker) or one of its guards still exists. Otherwise, the lock expires
    /// after its TTL.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the release continues in the background.
    pub async fn release(self) -> Result<(), ReleaseError> {
        let span = spans::release(self.resource(), self.span.as_deref());
        let was_lost = self.loss().reason().is_some();
        self.lease.loss().end_guard();

        let mut result = if is_in_runtime() {
            self.lease.release().instrument(span).await
        } else if self.is_lost() {
            Err(ReleaseError::Lost { nodes: self.no_runtime() })
        } else {
            Err(ReleaseError::Unconfirmed { nodes: self.no_runtime() })
        };

        // A shutdown signals the loss before the backend ends the lease.
        if was_lost && !result.as_ref().is_err_and(ReleaseError::is_lost) {
            result = Err(ReleaseError::Lost { nodes: self.nodes() });
        }

        if let Err(ReleaseError::Lost { nodes } | ReleaseError::Unconfirmed { nodes }) = &mut result
        {
            let (action, name) = self.context.describe("confirm the release of", self.resource());
            nodes.set_context(&action, name);
        }
        result
    }

    /// The reports of a call that cannot wait for replies, because it has no timers.
    pub(super) fn no_runtime(&self) -> NodeReports {
        let mut nodes = self.nodes();
        for node in &mut nodes.reports {
            let cause = "the call was made outside a tokio runtime".to_owned();
            node.outcome = NodeOutcome::Failed(NodeFailure::Unreachable { cause });
        }
        nodes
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
