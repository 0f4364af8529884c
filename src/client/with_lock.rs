//! Runs a closure under a lock.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::Poll,
};

use super::{
    guard::{Guard, LockGuard},
    locker::Locker,
};
use crate::{
    backend::loss::{Expiring, lost},
    types::{error::WithLockError, options::LockOptions},
};

/// Polls `body` while the lock is held. Returns `None` if the lock is lost first.
pub(crate) async fn while_held<T>(
    lease: &Arc<impl Expiring + ?Sized>,
    mut body: Pin<&mut impl Future<Output = T>>,
) -> Option<T> {
    // Check the clock before every poll: after a process pause, the body may wake before the loss
    // is signalled.
    let body = poll_fn(|cx| {
        if lease.remaining().is_zero() {
            return Poll::Ready(None);
        }
        body.as_mut().poll(cx).map(Some)
    });
    tokio::select! {
        biased;
        value = body => value,
        // Uses a timer of the caller's runtime, because the client's runtime may be blocked or gone.
        () = lost(&**lease) => None,
    }
}

impl Locker {
    /// Acquires the lock, runs `body` under it, and releases it.
    ///
    /// Returns the value of `body`. If the lock is lost, `body` is cancelled at its next `.await`
    /// that yields. This does not interrupt blocking code or stop spawned tasks; give those a
    /// [`lost_token`](LockGuard::lost_token). The lock is also released if `body` panics.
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
        let mut guard: G = self.acquire_as(name, &options).await.map_err(WithLockError::Acquire)?;
        let lease = guard.borrow().lease();
        let value = while_held(&lease, pin!(body(&mut guard))).await;
        let released = guard.into().release().await;
        match (value, released) {
            (Some(value), Ok(())) => Ok(value),
            (Some(value), Err(error)) => Err(WithLockError::Release { value, error }),
            (None, _) => Err(WithLockError::Lost),
        }
    }
}
