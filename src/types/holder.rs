//! The current holder of a lock.

use std::{fmt, time::Duration};

/// How often a watcher reads a lock.
pub(crate) const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The holder of a lock, as returned by [`Locker::holder`](crate::Locker::holder).
#[derive(Clone, PartialEq, Eq)]
pub struct Holder {
    /// Identifies this acquisition, in a format that depends on the backend.
    pub(crate) owner: String,
    pub(crate) identity: String,
    pub(crate) remaining: Duration,
    pub(crate) waiters: Option<usize>,
    pub(crate) requested_ago: Option<Duration>,
}

impl Holder {
    /// Returns whether the lock is [detached](crate::LockGuard::detach). Its identity is then `detached lock`.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.identity == super::ticket::DETACHED
    }

    /// Returns the holder's [`identity`](crate::LockerBuilder::identity). It is empty for protocol v1 clients, and
    /// for other programs that store none, such as `etcdctl lock`.
    #[must_use]
    pub fn identity(&self) -> &str {
        &self.identity
    }

    /// Returns how long the servers will keep the lock, unless it is renewed or released.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.remaining
    }

    /// Returns how long ago the holder first requested the lock, including its wait, if known.
    ///
    /// Only Redis records this time, and not for detached or resumed locks or protocol v1 clients.
    #[must_use]
    pub fn requested_ago(&self) -> Option<Duration> {
        self.requested_ago
    }

    /// Returns the number of waiters that are queued on the servers, if known.
    ///
    /// On Redis, only listings such as [`Locker::holders_of`](crate::Locker::holders_of) count waiters. They need the
    /// `+zrange` permission, and cannot count waiters that poll.
    #[must_use]
    pub fn waiters(&self) -> Option<usize> {
        self.waiters
    }
}

impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Holder")
            .field("identity", &self.identity)
            .field("remaining", &self.remaining)
            .finish_non_exhaustive()
    }
}
