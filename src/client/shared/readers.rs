//! Readers. They occupy the lock itself, so every other acquisition of its name is a writer.

use std::time::Duration;

use futures::FutureExt;

use crate::{
    client::{
        guard::{Guard, LockGuard, fenced_guard::FencedGuard, shared_guard::SharedGuard},
        locker::{Locker, check_runtime, run_error::RunError},
    },
    types::{AcquireError, LockOptions, LockParams, error_debug::debug_as_display},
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
    /// The lock was lost, so another writer may have entered.
    #[error("the lock was lost")]
    Lost,
    /// The lock cannot be shared, as with an outdated PostgreSQL schema. The guard is still a writer's.
    #[error(transparent)]
    Acquire(#[from] AcquireError),
}

debug_as_display!(DowngradeError, DowngradeFailure);

impl Locker {
    /// Acquires the lock `name` as a reader, runs `body` under it, and releases it.
    ///
    /// Readers hold the lock together. Every other holder of the name is a *writer*, and has the lock
    /// alone, whether it comes from [`run`](Self::run), a job or the CLI. A reader waits for the
    /// current writer, and for those that are already waiting. In all other respects, this is `run`.
    ///
    /// If the writers use a fence, call its `exclude_writers` before you read. Publish the result
    /// only after this call returns `Ok`, because a writer may have entered after a loss.
    ///
    /// A lock admits 64 readers on a [store](crate::store). On Redis, their identities and 45 bytes
    /// for each can take 32 KiB, which is about 500 readers. Further readers wait.
    ///
    /// A reader cannot become a writer: under `run_shared`, a wait for the same lock as a writer
    /// fails at once. A nested reader enters, or fails at once if a writer is waiting.
    ///
    /// # Errors
    ///
    /// See [`run`](Self::run). On PostgreSQL, the acquisition also fails with
    /// [`AcquireError::Options`] if the schema predates readers.
    ///
    /// # Cancel safety
    ///
    /// See [`run`](Self::run).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// # let prices = quorumlock::fenced::memory::Resources::<u32>::new();
    /// let total = locker
    ///     .run_shared("catalog", async |guard| {
    ///         prices.exclude_writers("catalog", guard);
    ///         Ok::<_, quorumlock::RunError>(prices.get("catalog"))
    ///     })
    ///     .await?;
    /// println!("the catalog is worth {total:?}");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run_shared<T, E: From<RunError>>(
        &self,
        name: &str,
        body: impl AsyncFnOnce(&SharedGuard) -> Result<T, E>,
    ) -> Result<T, E> {
        let acquired = self.acquire_as_reader(name, &const { LockOptions::new() }).boxed().await;
        self.run_and_release(acquired.map_err(RunError::Acquire)?, body).await
    }

    /// Acquires the lock `name` as a reader, waiting for any earlier writers.
    ///
    /// Prefer [`run_shared`](Self::run_shared), which describes readers and provides a token. The
    /// guard cannot be [detached](LockGuard::detach).
    ///
    /// # Errors
    ///
    /// See [`acquire`](Self::acquire) and `run_shared`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases any partial acquisition in the background.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// let _export = locker.acquire_shared("catalog").await?;
    /// let _backup = locker.acquire_shared("catalog").await?;
    /// assert!(locker.try_acquire("catalog").await.is_err());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn acquire_shared(&self, name: &str) -> Result<LockGuard, AcquireError> {
        self.acquire_as_reader(name, &const { LockOptions::new() }).boxed().await
    }

    /// Like [`acquire_shared`](Self::acquire_shared), but with the token that `run_shared` lends. For
    /// the CLI, whose command must outlive a loss of the lock until it is terminated.
    #[doc(hidden)]
    pub async fn acquire_shared_fenced(&self, name: &str) -> Result<SharedGuard, AcquireError> {
        self.acquire_as_reader(name, &const { LockOptions::new() }).boxed().await
    }

    /// Makes one attempt to acquire the lock as a [reader](Self::run_shared), without waiting for a writer.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::Contended`] if a writer holds the lock or waits for it, or if the lock
    /// has the most readers that it admits. See [`try_acquire`](Self::try_acquire) for the other errors.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases any partial acquisition in the background.
    pub async fn try_acquire_shared(&self, name: &str) -> Result<LockGuard, AcquireError> {
        let options = LockOptions::new().wait_timeout(Duration::ZERO);
        self.acquire_as_reader(name, &options).boxed().await
    }

    /// Turns a writer into a [reader](Self::run_shared). No other writer can enter in between.
    ///
    /// The call first cancels the guard's [cancellation tokens](LockGuard::cancellation_token),
    /// because their tasks may no longer write. The lock keeps its TTL and its
    /// [`max_hold`](LockOptions::max_hold), and has no fencing token from then on.
    ///
    /// An outage does not fail the call, because an unanswered request may have admitted other
    /// readers. They may have to wait for the next renewal, or on etcd, for the release.
    ///
    /// # Errors
    ///
    /// Every [`DowngradeError`] contains the guard.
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
    /// let writer = locker.acquire_fenced("catalog").await?;
    /// writer.run(import()).await?;
    /// let reader = locker.downgrade(writer).await?;
    /// reader.run(export()).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[expect(clippy::result_large_err, reason = "the error returns the guard")]
    pub async fn downgrade(&self, guard: FencedGuard) -> Result<LockGuard, DowngradeError> {
        if let Err(cause) = become_reader(&guard).boxed().await {
            return Err(DowngradeError { guard, cause });
        }
        let mut reader = LockGuard::from(guard);
        reader.token = None;
        Ok(reader)
    }

    async fn acquire_as_reader<G: Guard>(
        &self,
        name: &str,
        options: &LockOptions,
    ) -> Result<G, AcquireError> {
        let params = LockParams { is_reader: true, ..self.context.params(options)? };
        if self.context.held.enclosing(name).is_some_and(|outer| outer.is_reader()) {
            return self.acquire_nested_reader(name, params).boxed().await;
        }
        self.acquire_or_explain(name, &params).await
    }
}

async fn become_reader(guard: &LockGuard) -> Result<(), DowngradeFailure> {
    check_runtime()?;
    // This precedes the request, which admits other readers even if its reply is lost.
    guard.loss().cancel_tokens();
    if !guard.is_lost() {
        guard.lease().downgrade().await?;
    }
    if guard.is_lost() { Err(DowngradeFailure::Lost) } else { Ok(()) }
}
