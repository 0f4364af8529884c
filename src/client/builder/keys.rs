//! Builder options for the layout of keys.

use super::LockerBuilder;
use crate::types::ConfigError;

impl LockerBuilder {
    /// Sets the prefix of all keys. Defaults to `quorumlock:`, or `quorumlock/` on etcd.
    ///
    /// The prefix is a namespace: clients with different prefixes do not share locks. It must not start or end with
    /// whitespace, or contain control characters.
    ///
    /// An empty prefix logs a warning, because metadata keys such as `max` can then overwrite application keys. To
    /// share locks with another library, use [`raw_lock_keys`](Self::raw_lock_keys).
    ///
    /// `docs/backends/stored-data.md` lists the stored keys, and each backend's limit for the prefix.
    pub fn key_prefix(mut self, key_prefix: impl Into<String>) -> Self {
        self.key_prefix = Some(key_prefix.into());
        self
    }

    /// Uses each lock's name as its Redis key, to share locks with clients that poll with `SET NX PX`, such as rslock and redis-py.
    ///
    /// **Raw and prefixed clients do not exclude each other.** `docs/migration.md` describes how to switch between
    /// them, and the guarantees that hold while another library is in use.
    ///
    /// Waiters poll instead of queueing, to avoid starving the other library's clients. After a release, this
    /// client's waiters also leave the lock free for as long as it was held, up to 120 ms.
    ///
    /// Metadata stays under the [`key_prefix`](Self::key_prefix). Connecting fails if the prefix is empty, or on other
    /// backends.
    ///
    /// A lock name must not be a metadata key. If the prefix has a hash tag, as it always does in a Cluster, the name
    /// must also hash to the same slot. Other names fail with a [`RawKeyError`](crate::RawKeyError).
    ///
    /// Waiters poll up to 75 ms apart, so they notice a foreign release within 250 ms unless the
    /// nodes are slow. The pause after a release lasts at least 1 ms, ends early at the wait
    /// timeout, and does not apply to `try_acquire`. It roughly halves one client's throughput on a
    /// lock that it takes repeatedly, even without other clients, so allow for it in wait timeouts.
    /// The other library has no such pause, so one of its clients that reacquires in a tight loop
    /// can delay all others.
    ///
    /// An existing key of any type blocks the lock with that name, and this library never changes
    /// or deletes it. [`holder`](crate::Locker::holder) reports a foreign string as a holder, and
    /// ignores keys of other types. A value counts as this library's if it has a TTL and the format
    /// `<32 hexadecimal digits>@<identity>`.
    ///
    /// Among quorumlock clients, quarantines and rolling restarts work as they do with prefixed
    /// keys, but raw keys are not protected from eviction. An empty prefix is no substitute for
    /// this option, because the keys would still start with `lock:`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let locker = quorumlock::Locker::builder().urls("redis://10.0.0.1").raw_lock_keys().connect().await?;
    /// // Sets the key `locks:orders:42`.
    /// let guard = locker.acquire("locks:orders:42").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn raw_lock_keys(mut self) -> Self {
        self.raw_lock_keys = true;
        self
    }

    pub(super) fn check_key_prefix(&self) -> Result<(), ConfigError> {
        let prefix = self.prefix_or_default();
        // A file with CRLF line endings or a trailing space adds such characters, and nobody sees them.
        if prefix.trim() != prefix || prefix.contains(char::is_control) {
            return Err(ConfigError::KeyPrefix { prefix: prefix.to_owned() });
        }
        if !prefix.is_empty() {
            return Ok(());
        }

        if self.raw_lock_keys {
            return Err(ConfigError::Incompatible {
                option: "raw_lock_keys",
                requirement: "a non-empty key_prefix",
            });
        }
        tracing::warn!(
            "key_prefix is empty, so metadata can overwrite application keys such as \"max\"; \
             to share Redis locks with another library, keep a prefix and use raw_lock_keys(). \
             A rolling deployment of either change allows two holders; see \"Changing settings\" in docs/operations.md"
        );
        Ok(())
    }
}
