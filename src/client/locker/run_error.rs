//! The error of the methods that run work under a lock.

use crate::types::{AcquireError, error_debug::debug_as_display};

/// The error returned by [`Locker::run`](crate::Locker::run), [`Locker::run_shared`](crate::Locker::run_shared), [`Locker::run_all`](crate::Locker::run_all) and [`LockGuard::run`](crate::LockGuard::run).
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The lock was not acquired, so the work did not start.
    #[error(transparent)]
    Acquire(#[from] AcquireError),
    /// The lock was lost. The work may have been cancelled, or may have finished without the lock.
    #[error(
        "the lock was lost or reached max_hold, so the operation may be incomplete or may have overlapped with \
         another; a tracing warning names the cause"
    )]
    Lost,
}

debug_as_display!(RunError);

impl RunError {
    /// Returns `true` if the work did not start because another caller holds the lock or is
    /// competing for it.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        matches!(self, Self::Acquire(error) if error.is_contended())
    }

    /// Returns `true` if the work did not start, because the client was
    /// [overloaded](AcquireError::is_overloaded).
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        matches!(self, Self::Acquire(error) if error.is_overloaded())
    }

    /// Returns `true` if the work did not start, and a retry with the same arguments could succeed.
    ///
    /// A lost lock is never retryable, because the work may already have had its effects.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Acquire(error) if error.is_retryable())
    }

    /// Returns `true` if the lock was acquired and then lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::Lost)
    }
}
