//! The failures of a store.

use std::{error::Error, time::Duration};

type Cause = Box<dyn Error + Send + Sync>;

/// The result of a [`Store`](super::Store) method.
pub type Result<T> = std::result::Result<T, StoreError>;

/// The error returned by a [`Store`](super::Store). A conflict is not an error.
///
/// The cause appears in errors and logs, so it must not contain credentials.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The call may or may not take effect, now or later. Use this variant when in doubt.
    #[error("{0}")]
    Unavailable(Cause),
    /// The call had no effect, and a retry cannot help, for example because a permission is missing.
    #[error("{0}")]
    Rejected(Cause),
    /// The call had no effect, because the store is currently read-only, full or locked.
    #[error("{0}")]
    Unwritable(Cause),
    /// The call had no effect. The store may have lost locks, and refuses new holders for this long.
    #[error("the store may have lost locks, and refuses new holders for {0:.1?}")]
    Quarantined(Duration),
    /// The call had no effect, because the store limits requests. Holds the store's `Retry-After`.
    #[error("{0}")]
    Throttled(Cause, Duration),
}

/// The cause of a call that the client's other calls have kept from a slow server.
#[derive(Debug, thiserror::Error)]
#[error("the server replies slowly, and this client's other calls are using its connections")]
pub(super) struct Congested;

impl StoreError {
    pub(crate) fn is_congested(&self) -> bool {
        matches!(self, Self::Throttled(cause, _) if cause.is::<Congested>())
    }

    /// Creates an [`Unavailable`](Self::Unavailable) error from an error or a message.
    pub fn unavailable(cause: impl Into<Cause>) -> Self {
        Self::Unavailable(cause.into())
    }

    /// Creates a [`Rejected`](Self::Rejected) error from an error or a message.
    pub fn rejected(cause: impl Into<Cause>) -> Self {
        Self::Rejected(cause.into())
    }

    /// Creates an [`Unwritable`](Self::Unwritable) error from an error or a message.
    pub fn unwritable(cause: impl Into<Cause>) -> Self {
        Self::Unwritable(cause.into())
    }

    /// Creates a [`Throttled`](Self::Throttled) error. The client postpones its retries by
    /// `retry_after`, or by at most 5 minutes. It still renews its locks, and sends new calls once.
    pub fn throttled(cause: impl Into<Cause>, retry_after: Duration) -> Self {
        Self::Throttled(cause.into(), retry_after)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    };

    use super::*;
    use crate::{
        Locker,
        store::{Entry, MemoryStore, Store, Stored},
    };

    /// A store that sends no writes while its flag is set.
    struct Crowded(MemoryStore, Arc<AtomicBool>);

    impl Store for Crowded {
        async fn get(&self, key: &str) -> Result<Option<Stored>> {
            self.0.get(key).await
        }

        async fn put(
            &self,
            key: &str,
            expected: Option<u64>,
            entry: &Entry,
        ) -> Result<Option<u64>> {
            if self.1.load(Relaxed) {
                return Err(StoreError::throttled(Congested, Duration::ZERO));
            }
            self.0.put(key, expected, entry).await
        }

        async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
            self.0.delete(key, expected).await
        }

        async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
            self.0.list(prefix).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn congestion_is_an_overload_and_leaves_the_client_ready() {
        let is_congested = Arc::new(AtomicBool::new(false));
        let store = Crowded(MemoryStore::new(), Arc::clone(&is_congested));
        let cluster = crate::sim::SimCluster::new(1);
        let locker = Locker::builder().sim(&cluster).store(store).connect().await.unwrap();

        is_congested.store(true, Relaxed);
        for _ in 0..30 {
            let error = locker.try_acquire("r").await.unwrap_err();
            assert!(error.is_overloaded() && locker.is_ready(), "{error}");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}
