//! A lock for as long as a piece of work takes.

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

/// Runs `body` until its lock is lost: then `None`, and `body` goes no further.
pub(crate) async fn while_held<T>(
    lease: &Arc<impl Expiring + ?Sized>,
    mut body: Pin<&mut impl Future<Output = T>>,
) -> Option<T> {
    // The clock is read before each step. After a pause of the process, the body may be woken before it is told.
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
    /// `body` is lent the guard. When the lock is lost its future is dropped at the next point where it
    /// waits: what it has spawned, and what runs without waiting, goes on. The lock is released on
    /// return, on a panic and when this future is dropped.
    ///
    /// # Errors
    ///
    /// [`WithLockError::Acquire`] if the body never ran. [`WithLockError::Lost`] if it was dropped.
    /// [`WithLockError::Release`], with what the body returned, if the lock was lost without anybody
    /// noticing before the release, or if the release was not confirmed. An error that the body returns
    /// is its value, and never hidden.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future drops the body and releases in the background.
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
