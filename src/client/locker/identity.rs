//! The identity that a handle stores with its locks.

use std::sync::Arc;

use super::Locker;
use crate::types::identity;

impl Locker {
    /// Returns a handle to the same client whose locks store `identity` instead of the
    /// [client's](crate::LockerBuilder::identity), such as the ID of a request or a user.
    ///
    /// [`holder`](Self::holder), [`watch_holder`](Self::watch_holder), `quorumlock who` and the
    /// errors of other callers show it. The handle is cheap to create, works with every recipe, and
    /// keeps the options of `self`.
    ///
    /// Any text is accepted. The stored form has `_` in place of each whitespace or control
    /// character, and is cut to 128 bytes. An empty text selects the client's identity.
    ///
    /// An identity is only a label. Callers with the same one still exclude each other, and it
    /// cannot change while the lock is held. It replaces the hostname, so include that if operators
    /// need it: `quorumlock revoke --holder` matches only the whole identity, in its stored form.
    ///
    /// - [`resume`](Self::resume) stores the identity of the handle that calls it. A detached lock has none.
    /// - With [raw keys](crate::LockerBuilder::raw_lock_keys), the identity is part of the key's value.
    /// - A scheduled job records it as the host of its run.
    /// - On a semaphore, up to 32 identities of a client compete like separate clients.
    ///   The others wait behind them in arrival order.
    ///   Use few identities on a saturated semaphore: each sends its own requests, and other
    ///   clients can starve those that wait behind.
    ///   A call that does not wait, or no longer does, searches at once.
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
        let identity = identity::sanitize(&identity.into());
        let own_identity = if identity.is_empty() { None } else { Some(identity.into()) };
        Self { own_identity, ..self.clone() }
    }

    /// The identity that this handle stores with its locks.
    pub(in crate::client) fn identity(&self) -> &Arc<str> {
        self.own_identity.as_ref().unwrap_or(&self.client_identity)
    }
}
