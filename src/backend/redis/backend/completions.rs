//! Inspects completion records without the job's lock.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use super::RedisBackend;
use crate::{
    backend::{interface::RecordKind, redis::driver::NodeDriver},
    types::{AcquireError, Answer, NodeFailure, NodeOutcome},
};

impl RedisBackend {
    /// Reads a job's completion record on all nodes, and returns the longest remaining TTL of its copies.
    /// Returns `None` if a quorum replies and no copy is found.
    pub(super) async fn longest_completion_ttl(
        &self,
        key: &str,
    ) -> Result<Option<Duration>, AcquireError> {
        let started = self.quorum.clock.now();
        let key = self.key(RecordKind::Completion, key);
        let limit = self.node_timeout;
        // `holder` reads the value and TTL of any key, not only of a lock.
        let read = |driver: &NodeDriver| timeout(limit, driver.holder(key.clone()));

        let mut longest: Option<Duration> = None;
        let mut outcomes = Vec::new();
        for reply in join_all(self.quorum.drivers.iter().map(read)).await {
            let stored = match reply {
                Ok(Ok(stored)) => stored,
                // The driver dropped the request, or the timeout elapsed.
                Ok(Err(_)) | Err(_) => Err(NodeFailure::Timeout { after: limit }),
            };
            if let Ok(Some((_value, ttl))) = &stored {
                longest = longest.max(Some(*ttl));
            }
            outcomes.push(NodeOutcome::from(stored.map(|_| Answer::Done)));
        }

        // One copy proves that the job completed. To report that it did not, a quorum must have replied.
        if longest.is_none() && self.quorum.reports(&outcomes).done() < self.quorum.majority_size()
        {
            return Err(AcquireError::NoQuorum(self.quorum.failed_attempt(&outcomes, started)));
        }
        Ok(longest)
    }
}
