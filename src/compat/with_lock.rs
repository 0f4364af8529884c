//! Runs a closure under an unfenced lock, and reports every failure to release it.

use std::pin::pin;

use futures::FutureExt;

use crate::{
    client::{
        guard::{Guard, LockGuard},
        locker::{
            Locker,
            run::{start, while_held},
        },
    },
    types::{AcquireError, LockOptions, ReleaseError},
};

/// The error returned by [`Locker::with_lock`](crate::Locker::with_lock).
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let locker = quorumlock::Locker::open("memory://").await?;
/// use quorumlock::{LockOptions, WithLockError};
///
/// let done = locker.with_lock("report", LockOptions::new(), async |_guard| "written").await;
/// match done {
///     Ok(text) => assert_eq!(text, "written"),
///     Err(WithLockError::Acquire(error)) => println!("not started: {error}"),
///     Err(WithLockError::Lost) => println!("lock lost; work cancelled"),
///     Err(error) => println!("{error}"), // done, but see `WithLockError::Release`
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WithLockError<T> {
    /// The lock was not acquired, so the closure did not run.
    #[error("the operation did not start: {0}")]
    Acquire(#[source] AcquireError),
    /// The closure was cancelled because the lock was lost.
    #[error(
        "the operation was cancelled because the lock was lost or reached max_hold; a tracing warning names the cause"
    )]
    Lost,
    /// The closure completed, but the release revealed a loss or was not confirmed.
    #[error("the operation completed, but lock ownership could not be confirmed: {error}")]
    Release {
        /// The closure's return value.
        value: T,
        /// The error from releasing the lock.
        #[source]
        error: ReleaseError,
    },
}

impl<T> WithLockError<T> {
    /// Returns `true` if the lock is known to have been lost before its release.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        match self {
            Self::Acquire(_) => false,
            Self::Lost => true,
            Self::Release { error, .. } => error.is_lost(),
        }
    }
}

impl Locker {
    /// Acquires the lock, runs `body` under it, and releases it.
    ///
    /// Prefer [`run`](Self::run), which provides a fencing token and works with `?`.
    ///
    /// Returns the value of `body`. If the lock is lost, `body` is cancelled at its next `.await`
    /// that yields. This does not interrupt blocking code or stop spawned tasks; give those a
    /// [`cancellation_token`](LockGuard::cancellation_token). The lock is also released if `body` panics.
    ///
    /// # Errors
    ///
    /// - [`WithLockError::Acquire`] if the lock was not acquired. `body` did not run.
    /// - [`WithLockError::Lost`] if `body` was cancelled because the lock was lost.
    /// - [`WithLockError::Release`] if `body` completed, but the release revealed a loss or was not
    ///   confirmed. The error contains the value of `body`.
    ///
    /// If `body` returns a `Result`, it is passed through like any other value.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future cancels `body` and releases the lock in the background.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(locker: quorumlock::Locker) -> Result<(), Box<dyn std::error::Error>> {
    /// use quorumlock::LockOptions;
    ///
    /// let report = locker
    ///     .with_lock("nightly-report", LockOptions::new(), async |guard| {
    ///         format!("written with {:?} left", guard.remaining())
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn with_lock<T, F>(
        &self,
        resource: &str,
        options: LockOptions,
        body: F,
    ) -> Result<T, WithLockError<T>>
    where
        F: AsyncFnOnce(&mut LockGuard) -> T,
    {
        self.with_lock_as(resource, options, body).await
    }

    pub(super) async fn with_lock_as<G: Guard, T>(
        &self,
        name: &str,
        options: LockOptions,
        body: impl AsyncFnOnce(&mut G) -> T,
    ) -> Result<T, WithLockError<T>> {
        let mut guard: G =
            self.acquire_as(name, &options).boxed().await.map_err(WithLockError::Acquire)?;
        let lease = guard.borrow().lend();
        let ended = while_held(&lease, pin!(start(&lease, || body(&mut guard)))).await;
        let released = guard.into().release().boxed().await;
        match (ended.finished(), released) {
            (Some(value), Ok(())) => Ok(value),
            (Some(value), Err(error)) => Err(WithLockError::Release { value, error }),
            (None, _) => Err(WithLockError::Lost),
        }
    }
}
