//! Inspects completion records without the job's lock.

use std::time::Duration;

use futures::{FutureExt, future::join_all};
use tokio::time::timeout;

use super::RedisBackend;
use crate::{
    backend::{interface::RecordKind, redis::driver::NodeDriver},
    types::{AcquireError, Answer, Key, NodeFailure, NodeOutcome},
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
        let read = |driver| read_ttl(driver, &key, self.node_timeout);
        let replies = join_all(self.quorum.drivers.iter().map(read)).await;

        let mut longest = None;
        let mut outcomes = Vec::new();
        for reply in replies {
            if let Ok(ttl) = reply {
                longest = longest.max(ttl);
            }
            outcomes.push(NodeOutcome::from(reply.map(|_| Answer::Done)));
        }

        // One copy proves that the job completed. To report that it did not, a quorum must have replied.
        if longest.is_none() && self.quorum.reports(&outcomes).done() < self.quorum.majority_size()
        {
            return Err(AcquireError::NoQuorum(self.quorum.failed_attempt(&outcomes, started)));
        }
        Ok(longest)
    }
}

/// Reads the remaining TTL of `key` on one node. Yields `None` if the key does not exist.
fn read_ttl(
    driver: &NodeDriver,
    key: &Key,
    node_timeout: Duration,
) -> impl Future<Output = Result<Option<Duration>, NodeFailure>> {
    // `holder` reads the value and TTL of any key, not only of a lock.
    timeout(node_timeout, driver.holder(key.clone())).map(move |reply| {
        let Ok(Ok(read)) = reply else {
            // The timeout elapsed, or the driver dropped the request.
            return Err(NodeFailure::Timeout { after: node_timeout });
        };
        Ok(read?.map(|(_value, ttl)| ttl))
    })
}
