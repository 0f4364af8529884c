//! The layout of keys: `<prefix>/<namespace>/<name>`, where the prefix has `/` and `%` percent-encoded.

use crate::backend::interface::RecordKind;

/// With the longest name and namespace, keys stay below 2,048 bytes.
pub(crate) const MAX_PREFIX_LEN: usize = 256;

/// Returns the name of the lock that `key` stores, or `None` for any other key.
///
/// A store can use this to place certain locks where the clients of another library expect them.
/// The result does not depend on the [key prefix](crate::LockerBuilder::key_prefix). A lock's
/// key is always [`Probe::prefix`](super::Probe::prefix), `lock/` and its name.
///
/// # Examples
///
/// ```
/// use quorumlock::store::lock_name;
///
/// assert_eq!(lock_name("quorumlock:/lock/orders/42"), Some("orders/42"));
/// assert_eq!(lock_name("quorumlock:/wait/orders/42"), None);
/// ```
#[must_use]
pub fn lock_name(key: &str) -> Option<&str> {
    let (_prefix, rest) = key.split_once('/')?;
    rest.strip_prefix(RecordKind::Lock.namespace())?.strip_prefix('/')
}

/// Returns the key in which waiters request to be added to the queue at `queue_key`.
pub(crate) fn join_key(queue_key: &str) -> String {
    queue_key.replacen("/wait/", "/join/", 1)
}

/// The keys under one prefix.
#[derive(Clone, Debug)]
pub(crate) struct Keys(String);

impl Keys {
    pub(crate) fn new(prefix: &str) -> Self {
        Self(prefix.replace('%', "%25").replace('/', "%2F") + "/")
    }

    /// The start of all these keys.
    pub(crate) fn root(&self) -> &str {
        &self.0
    }

    pub(crate) fn of(&self, kind: RecordKind, name: &str) -> String {
        [&self.0, kind.namespace(), "/", name].concat()
    }

    pub(crate) fn queue(&self, name: &str) -> String {
        [&self.0, "wait/", name].concat()
    }

    /// A key with which one client checks that the store accepts writes.
    pub(crate) fn scratch(&self, id: u128) -> String {
        format!("{}probe/{id:032x}", self.0)
    }

    /// The key that records the latest sweep.
    pub(crate) fn sweep(&self) -> String {
        [&self.0, "sweep/"].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_cannot_imitate_a_namespace() {
        for prefix in ["", "a/lock/", "a%2Flock%2F", "lock/"] {
            let keys = Keys::new(prefix);
            assert_eq!(lock_name(&keys.of(RecordKind::Lock, "b/lock/c")), Some("b/lock/c"));
            assert_eq!(lock_name(&keys.queue("lock/c")), None);
        }
        assert_ne!(Keys::new("a/").root(), Keys::new("a%2F").root());
    }
}
