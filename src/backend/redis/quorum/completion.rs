//! Completion records: one expiring key on each node.
//!
//! A record is written to a quorum before the lock is released, and read from a quorum after the
//! lock is granted. The next holder therefore finds it on at least one node, without comparing
//! clocks.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::timeout;

use super::{Quorum, round::Round, tally::Tally};
use crate::{
    backend::redis::protocol::Operation,
    types::{
        error::AcquireError,
        node::{Answer, NodeFailure},
        options::millis,
        owner_id::OwnerId,
        report::{NodeOutcome, NodeReports},
        resource::Key,
    },
};

/// The value and remaining TTL of a key, if it exists.
type Stored = Option<(String, Duration)>;

/// Must only be accessed while holding the job's lock.
pub(super) struct Record {
    pub(super) quorum: Arc<Quorum>,
    pub(super) key: Key,
    pub(super) timeout: Duration,
}

impl Record {
    /// Returns whether any node has the record. If so, repairs it on the nodes that lack it.
    pub(super) async fn exists(self) -> Result<bool, AcquireError> {
        let started = self.quorum.clock.now();
        let reads = self
            .quorum
            .drivers
            .iter()
            .map(|driver| timeout(self.timeout, driver.holder(self.key.clone())));
        let replies: Vec<Option<Stored>> =
            join_all(reads).await.into_iter().map(|reply| reply.ok()?.ok()).collect();
        if let Some((value, ttl)) = replies.iter().flatten().flatten().max_by_key(|(_, ttl)| *ttl) {
            // The drivers send this before the lock's release, so there is no need to wait.
            drop(self.send(value, *ttl, |index| replies.get(index) == Some(&Some(None))));
            return Ok(true);
        }
        if replies.iter().flatten().count() >= self.quorum.size() {
            return Ok(false);
        }
        let timed_out = NodeOutcome::Failed(NodeFailure::Timeout { after: self.timeout });
        let missing = NodeOutcome::Answered(Answer::Missing);
        let outcomes =
            replies.iter().map(|reply| if reply.is_some() { &missing } else { &timed_out });
        Err(AcquireError::NoQuorum(self.quorum.attempt(outcomes, started)))
    }

    /// Writes the record to all nodes. Fails unless a quorum confirms it.
    pub(super) async fn write(self, owner: OwnerId, ttl: Duration) -> Result<(), NodeReports> {
        let value: String = self.quorum.registry.keys().lock_value(owner);
        let mut round: Round = self.send(&value, ttl, |_| true);
        let is_complete =
            |outcomes: &[NodeOutcome]| Tally::of(outcomes).is_complete().then_some(());
        round.decided(self.timeout, is_complete).await;
        let nodes: NodeReports = self.quorum.reports(round.outcomes());
        if nodes.done() < self.quorum.size() { Err(nodes) } else { Ok(()) }
    }

    fn send(&self, value: &str, ttl: Duration, is_target: impl Fn(usize) -> bool) -> Round {
        let initial = |index: usize| {
            if is_target(index) {
                NodeOutcome::Pending
            } else {
                NodeOutcome::Answered(Answer::Done)
            }
        };
        Round::start((0..self.quorum.drivers.len()).map(initial).collect(), |reply_to| {
            if let Some(driver) = self.quorum.drivers.get(reply_to.index) {
                let (key, text, ttl_ms) = (self.key.clone(), value.to_owned(), millis(ttl));
                driver.request(Operation::Remember { key, text, ttl_ms }, self.timeout, reply_to);
            }
        })
    }
}
