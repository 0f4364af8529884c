//! The guard of a reader with a fencing token.

use std::{borrow::Borrow, fmt, ops::Deref, sync::Arc};

use super::{Guard, GuardContext, LockGuard};
use crate::{backend::interface::Grant, types::FencingToken};

/// The [`LockGuard`] that [`run_shared`](crate::Locker::run_shared) lends to a reader.
///
/// Its [`token`](Self::token) is greater than that of every earlier writer, and less than that of
/// every later one. Readers' tokens can be equal, so they cannot order writes, and
/// [`fencing_token`](LockGuard::fencing_token) returns `None`.
///
/// A writer that has lost its lock can still have a statement in progress. To keep it from changing
/// the data during the read, first pass this guard to `exclude_writers` of the
/// [fence](crate::fenced) that the writers use.
#[clippy::has_significant_drop]
pub struct SharedGuard {
    guard: LockGuard,
    token: FencingToken,
}

impl Guard for SharedGuard {
    const IS_FENCED: bool = true;

    fn new(grant: Grant, context: Arc<GuardContext>) -> Self {
        let token = grant.token;
        Self { guard: LockGuard::new(grant, context), token }
    }
}

impl SharedGuard {
    /// Returns the token to which a fence must be raised before a read. Never write with it.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.token
    }
}

impl Deref for SharedGuard {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        &self.guard
    }
}

impl Borrow<LockGuard> for SharedGuard {
    fn borrow(&self) -> &LockGuard {
        &self.guard
    }
}

impl From<SharedGuard> for LockGuard {
    fn from(shared: SharedGuard) -> Self {
        shared.guard
    }
}

impl fmt::Debug for SharedGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedGuard")
            .field("token", &self.token)
            .field("guard", &self.guard)
            .finish_non_exhaustive()
    }
}
