//! Inspects completion records without the job's lock.

use std::time::Duration;

use futures::StreamExt;

use super::RedisBackend;
use crate::{
    backend::{interface::RecordKind, limits::throttle::Kind},
    types::{AcquireError, Answer, NodeOutcome},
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
        let nodes = self.quorum.drivers.len();
        let mut reads = self.quorum.read(Kind::Lookup, &key, 0..nodes, self.node_timeout).await?;

        let mut longest = None;
        let mut outcomes = vec![NodeOutcome::Pending; nodes];
        while let Some((index, reply)) = reads.next().await {
            if let Ok(Some((_, ttl))) = reply {
                longest = longest.max(Some(ttl));
            }
            if let Some(outcome) = outcomes.get_mut(index) {
                *outcome = reply.map(|_| Answer::Done).into();
            }
        }

        // One copy proves that the job completed. To report that it did not, a quorum must have replied.
        if longest.is_none() && self.quorum.reports(&outcomes).done() < self.quorum.majority_size()
        {
            return Err(AcquireError::NoQuorum(self.quorum.failed_attempt(&outcomes, started)));
        }
        Ok(longest)
    }
}
