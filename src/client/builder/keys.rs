//! Builder options for the layout of keys.

use super::LockerBuilder;
use crate::types::ConfigError;

impl LockerBuilder {
    /// Sets the prefix of all keys. Defaults to `quorumlock:`, or `quorumlock/` on etcd.
    ///
    /// The prefix is a namespace: clients with different prefixes do not share locks.
    ///
    /// An empty prefix logs a warning, because metadata keys such as `max` can then overwrite application keys. To
    /// share locks with another library, use [`raw_lock_keys`](Self::raw_lock_keys).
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
        if self.key_prefix.as_deref() != Some("") {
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
             to share Redis locks with another library, keep a prefix and use raw_lock_keys()"
        );
        Ok(())
    }
}
