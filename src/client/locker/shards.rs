//! Handles that report on one shard of a sharded Cluster.

use std::sync::Arc;

use super::Locker;
use crate::backend::interface::Backend;

impl Locker {
    /// Returns a handle whose nodes, readiness and listings are those of this lock's shard, or a
    /// clone if the client is not sharded. The handle can still take any lock.
    #[doc(hidden)]
    #[must_use]
    pub fn for_lock(&self, name: &str) -> Self {
        Self { backend: self.backend_for(name), ..self.clone() }
    }

    pub(in crate::client) fn backend_for(&self, name: &str) -> Arc<dyn Backend> {
        self.backend.shard_of(name).unwrap_or_else(|| Arc::clone(&self.backend))
    }

    /// Returns such a handle for each shard. A client that is not sharded counts as one.
    #[doc(hidden)]
    #[must_use]
    pub fn shards(&self) -> Vec<Self> {
        let shards = self.backend.shards();
        if shards.is_empty() {
            return vec![self.clone()];
        }
        shards.into_iter().map(|backend| Self { backend, ..self.clone() }).collect()
    }
}
