//! The current holder of a lock.

use std::{fmt, time::Duration};

use super::{owner_id::OwnerId, skew::is_plausible, ticket::fingerprint};

/// How often a watcher reads a lock.
pub(crate) const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The identity of a revoked lock. No client has it, because it contains a space.
pub(crate) const REVOKED: &str = "revoked lock";

/// The holder of a lock, as returned by [`Locker::holder`](crate::Locker::holder).
#[derive(Clone, PartialEq, Eq)]
pub struct Holder {
    /// Identifies this acquisition, in a format that depends on the backend.
    pub(crate) owner: String,
    pub(crate) identity: String,
    pub(crate) remaining: Duration,
    pub(crate) waiters: Option<usize>,
    pub(crate) requested_ago: Option<Duration>,
    pub(crate) is_reader: bool,
}

impl Holder {
    /// Returns whether this is a [reader](crate::Locker::run_shared), which may share the lock with other readers.
    #[must_use]
    pub fn is_reader(&self) -> bool {
        self.is_reader
    }

    /// Returns whether the lock is [detached](crate::LockGuard::detach). Its identity is then `detached lock`.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.identity == super::ticket::DETACHED
    }

    /// Returns whether the lock was [revoked](crate::Locker::revoke), and is blocked until it expires.
    /// Its identity is then `revoked lock`.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.identity == REVOKED
    }

    /// Returns whether both values describe the same acquisition, which neither a renewal nor a downgrade changes.
    #[must_use]
    pub fn is_same_acquisition(&self, other: &Self) -> bool {
        self.owner == other.owner
    }

    /// The owner ID that a revocation stores. It is the same on every node and in a repeated call,
    /// and its first half is zero, unlike that of any acquisition or ticket.
    pub(crate) fn revoked_owner(&self) -> OwnerId {
        OwnerId::of_bits(fingerprint(&[&self.owner]).into())
    }

    /// Returns the holder's [`identity`](crate::LockerBuilder::identity). It is empty for
    /// other programs that store none, such as `etcdctl lock`.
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
    /// It is unknown for detached and resumed locks, and for those of other programs.
    ///
    /// The servers' clocks measure this time. On etcd and on stores that report no time, the clients'
    /// clocks do, so the result includes the offset between the holder's clock and the caller's.
    #[must_use]
    pub fn requested_ago(&self) -> Option<Duration> {
        self.requested_ago
    }

    /// Returns the number of waiters that are queued on the servers, if known. A client queues
    /// [only a few](crate::Locker::acquire) of its tasks there.
    ///
    /// On Redis, only listings such as [`Locker::holders_of`](crate::Locker::holders_of) count waiters. They need the
    /// `+zrange` permission, and cannot count waiters that poll.
    #[must_use]
    pub fn waiters(&self) -> Option<usize> {
        self.waiters
    }
}

/// Returns the time since the request that created `owner`, if that ID is [dated](OwnerId::dated).
pub(crate) fn age_of(owner: OwnerId, now_ms: u64) -> Option<Duration> {
    let requested_ms = owner.date()?;
    is_plausible(requested_ms, now_ms)
        .then(|| Duration::from_millis(now_ms.saturating_sub(requested_ms)))
}

impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Holder")
            .field("identity", &self.identity)
            .field("remaining", &self.remaining)
            .field("is_reader", &self.is_reader)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::RandomSource;

    #[test]
    fn age_tolerates_only_a_small_clock_offset() {
        let requested_ms = 1_797_757_200_123;
        let owner = OwnerId::dated(requested_ms, &RandomSource::System);
        assert_eq!(age_of(owner, requested_ms + 1_999), Some(Duration::from_millis(1_999)));
        assert_eq!(age_of(owner, requested_ms - 1_000), Some(Duration::ZERO));
        assert_eq!(age_of(owner, requested_ms - 3_600_000), None);
    }
}
