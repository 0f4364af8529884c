//! The identity that a handle stores with its locks.

use std::sync::Arc;

use super::Locker;
use crate::types::{OptionsError, identity};

/// How many identities search one semaphore at a time. Each needs a dispatcher of
/// its own, because a request stores the identity before it is known which caller gets the permit.
pub(super) const MAX_PERMIT_WAITERS: usize = 8;

impl Locker {
    /// Returns a handle to the same client whose locks store `identity` instead of the
    /// [client's](crate::LockerBuilder::identity), such as the ID of a request or a user.
    ///
    /// [`holder`](Self::holder), [`watch_holder`](Self::watch_holder), `quorumlock who` and the
    /// errors of other callers show it. The handle is cheap to create, works with every recipe, and
    /// keeps the options of `self`.
    ///
    /// The identity must be 1 to 128 bytes long and contain no whitespace or control characters.
    /// Otherwise, each acquisition fails with [`OptionsError::Identity`].
    ///
    /// An identity is only a label. Callers with the same one still exclude each other, and it
    /// cannot change while the lock is held. It replaces the hostname, so include that if operators
    /// need it: `quorumlock revoke --holder` matches only the whole identity.
    ///
    /// - [`resume`](Self::resume) and [`downgrade`](Self::downgrade) store the identity of the handle
    ///   that calls them. A detached lock has none.
    /// - With [raw keys](crate::LockerBuilder::raw_lock_keys), the identity is part of the key's value.
    /// - A scheduled job records it as the host of its run.
    /// - On a semaphore, eight identities of a client compete like separate clients, and the others
    ///   wait behind them in arrival order. They therefore get about eight permits per round trip.
    ///   A call that does not wait, or no longer does, searches at once.
    /// - On Redis, only requests whose identities have equal lengths share a batch.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// # let request_id = 4711;
    /// let guard = locker.with_identity(format!("request-{request_id}")).acquire("order:42").await?;
    ///
    /// let holder = locker.holder("order:42").await?.expect("the lock is held");
    /// assert_eq!(holder.identity(), "request-4711");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_identity(&self, identity: impl Into<String>) -> Self {
        let identity = identity.into();
        let identity = match identity::check(&identity) {
            Ok(()) => Ok(identity.into()),
            Err(error) => Err(Arc::new(error)),
        };
        Self { identity, has_own_identity: true, ..self.clone() }
    }

    pub(in crate::client) fn identity(&self) -> Result<&Arc<str>, OptionsError> {
        self.identity.as_ref().map_err(|error| OptionsError::clone(error))
    }
}
