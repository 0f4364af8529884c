//! Job records: one expiring key on each node.
//!
//! A record is written to a quorum before the lock is released, and read from a quorum after the
//! lock is granted. The next holder therefore finds it on at least one node, unless that node has
//! lost its data.
//!
//! If the nodes that replied may have lost data, a read waits up to 2 s for the others.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::{
    backend::{
        interface::RecordKind,
        loss::Expiring,
        redis::{
            admission::AdmissionRecord,
            protocol::Operation,
            quorum::{Quorum, lease::Lease, round::Round, tally::Tally},
        },
    },
    runtime::Moment,
    types::{
        AcquireError, Answer, Key, NodeFailure, NodeOutcome, NodeReports, Record, blocking, millis,
    },
};

/// How long to wait for a slow node whose reply is needed.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The value and remaining TTL of a key, if it exists.
type Stored = Option<(String, Duration)>;

/// The copies of one record. Only state records may be accessed without the job's lock.
pub(crate) struct Copies {
    pub(crate) quorum: Arc<Quorum>,
    pub(crate) kind: RecordKind,
    pub(crate) key: Key,
    pub(crate) timeout: Duration,
}

impl Copies {
    /// Returns the record if any node has it, and repairs it on the nodes that lack it and have
    /// the holder's `lock` key.
    pub(crate) async fn read(
        self,
        lease: &Lease,
        lock: &Key,
        max_age: Duration,
    ) -> Result<Option<Record>, AcquireError> {
        let (replies, newest) = self.newest(max_age).await?;
        let Some((record, value)) = newest else { return Ok(None) };
        if self.kind.is_state() {
            // A node can restart with an old snapshot. No revision written since this read is replaced.
            let (key, text, ttl_ms) = (self.key.clone(), value.clone(), millis(record.remaining));
            let revision = record.revision.saturating_add(1);
            let is_outdated = |index: usize| matches!(replies.get(index), Some(Some(Some((stored, _)))) if *stored != value);
            drop(self.send(&Operation::UpdateRecord { key, text, ttl_ms, revision }, is_outdated));
        }
        // A late or repaired copy of a first attempt could outlive the completion record.
        if RecordKind::COPIED.contains(&self.kind) {
            let copy = Operation::CopyRecord {
                key: self.key.clone(),
                text: value,
                ttl_ms: millis(record.remaining),
                lock: lock.clone(),
                owner: lease.owner(),
                // The key has at most a full TTL now, so it exceeds this only while the lease is valid.
                margin_ms: millis(lease.params.ttl.saturating_sub(lease.remaining())),
            };
            // The drivers send this before the lock's release, so there is no need to wait.
            drop(self.send(&copy, |index| replies.get(index) == Some(&Some(None))));
        }
        Ok(Some(record))
    }

    /// Reads the record without repairing it.
    pub(crate) async fn peek(self) -> Result<Option<Record>, AcquireError> {
        Ok(self.newest(Duration::ZERO).await?.1.map(|(record, _)| record))
    }

    /// Returns each node's reply, and the copy that counts with its value.
    async fn newest(
        &self,
        max_age: Duration,
    ) -> Result<(Vec<Option<Stored>>, Option<(Record, String)>), AcquireError> {
        let started = self.quorum.clock.now();
        let reads = self.collect(started, max_age).await;
        let replies: Vec<_> = reads.iter().map(|read| read.clone().ok()).collect();
        let copies = replies
            .iter()
            .flatten()
            .flatten()
            .map(|(value, ttl)| (Record::parse(value, *ttl), value.clone()));
        // A released client restarts the revisions, and the next write must exceed every copy.
        let revision = copies.clone().map(|(record, _)| record.revision).max().unwrap_or(0);
        let newest =
            if self.kind == RecordKind::FirstAttempt { copies.min() } else { copies.max() };
        let newest = newest.map(|(record, value)| (Record { revision, ..record }, value));
        // A copy of a state record can be outdated, but a quorum includes the latest one.
        if newest.is_some() && !self.kind.is_state() {
            return Ok((replies, newest));
        }
        if replies.iter().flatten().count() >= self.quorum.size() {
            return Ok((replies, newest));
        }
        let outcomes: Vec<NodeOutcome> =
            reads.into_iter().map(|read| read.map(|_| Answer::Missing).into()).collect();
        Err(AcquireError::NoQuorum(self.quorum.failed_attempt(&outcomes, started)))
    }

    /// Reads every node, and retries those that fail until the replies are conclusive.
    async fn collect(
        &self,
        started: Moment,
        max_age: Duration,
    ) -> Vec<Result<Stored, NodeFailure>> {
        let Quorum { drivers, registry, clock, .. } = &*self.quorum;
        let since_ms = registry.server_unix_ms().saturating_sub(millis(max_age));
        let mut replies = vec![Err(NodeFailure::Timeout { after: MAX_WAIT }); drivers.len()];
        let mut limit = self.timeout;
        loop {
            let mut reads = Vec::new();
            for (reply, driver) in
                replies.iter_mut().zip(drivers).filter(|(reply, _)| reply.is_err())
            {
                let read = timeout(limit, driver.holder(self.key.clone()));
                reads.push(async move {
                    if let Ok(Ok(result)) = read.await {
                        // Every record has a TTL.
                        *reply =
                            result.map(|stored| stored.filter(|(_, left)| *left != Duration::MAX));
                    }
                });
            }
            join_all(reads).await;
            let has_replied: Vec<bool> = replies.iter().map(Result::is_ok).collect();
            let left = MAX_WAIT.saturating_sub(clock.now().since(started));
            let is_found = !self.kind.is_state() && replies.iter().flatten().any(Option::is_some);
            if is_found
                || left.is_zero()
                || proves_absence(&has_replied, &registry.admissions(), since_ms)
            {
                return replies;
            }
            sleep(RETRY_DELAY).await;
            limit = limit.saturating_mul(2).min(left);
        }
    }

    /// Writes the record to all nodes. Fails unless a quorum confirms it.
    pub(crate) async fn write(
        self,
        text: String,
        ttl: Duration,
        revision: Option<u64>,
    ) -> Result<(), NodeReports> {
        let (key, ttl_ms) = (self.key.clone(), millis(ttl));
        let operation = match revision {
            Some(revision) => Operation::UpdateRecord { key, text, ttl_ms, revision },
            None => Operation::Remember { key, text, ttl_ms },
        };
        let mut round = self.send(&operation, |_| true);
        let confirmed_by = |needed: usize| {
            move |outcomes: &[NodeOutcome]| {
                let done = outcomes.iter().filter(|outcome| outcome.is_done()).count();
                (done >= needed || Tally::of(outcomes).is_complete()).then_some(())
            }
        };
        // Every copy helps, but only a quorum is worth more than a node timeout.
        timeout(self.timeout, round.decided(Duration::MAX, confirmed_by(usize::MAX))).await.ok();
        round.decided(MAX_WAIT, confirmed_by(self.quorum.size())).await;
        let nodes = self.quorum.reports(round.outcomes());
        if nodes.done() < self.quorum.size() { Err(nodes) } else { Ok(()) }
    }

    fn send(&self, operation: &Operation, is_target: impl Fn(usize) -> bool) -> Round {
        let initial = |index: usize| {
            if is_target(index) {
                NodeOutcome::Pending
            } else {
                NodeOutcome::Answered(Answer::Done)
            }
        };
        Round::start((0..self.quorum.drivers.len()).map(initial).collect(), |reply_to| {
            if let Some(driver) = self.quorum.drivers.get(reply_to.index) {
                driver.request(operation.clone(), MAX_WAIT.max(self.timeout), reply_to);
            }
        })
    }
}

impl Quorum {
    /// Reads one node's copy of a record. Fails if the node does not reply.
    pub(crate) async fn read_copy(
        &self,
        index: usize,
        key: &Key,
        limit: Duration,
    ) -> Result<Option<Record>, ()> {
        let read = timeout(limit, self.drivers.get(index).ok_or(())?.holder(key.clone()));
        match read.await.map_err(drop)?.map_err(drop)? {
            Ok(stored) => {
                let stored = stored.filter(|(_, left)| *left != Duration::MAX);
                Ok(stored.map(|(value, left)| Record::parse(&value, left)))
            }
            Err(failure) => failure.is_rejection("WRONGTYPE").then_some(None).ok_or(()),
        }
    }
}

/// Whether the nodes that `replied` would have any record written since `since_ms`.
///
/// A node has lost nothing relevant if it was admitted before then, or together with all nodes that
/// have not replied, as in a bootstrap.
pub(crate) fn proves_absence(
    replied: &[bool],
    admissions: &[Option<AdmissionRecord>],
    since_ms: u64,
) -> bool {
    let nodes = |wanted: bool| {
        admissions
            .iter()
            .zip(replied)
            .filter(move |(_, replied)| **replied == wanted)
            .map(|(admission, _)| *admission)
    };
    let is_intact = |node: &AdmissionRecord| {
        node.unix_ms <= since_ms
            || nodes(false).all(|other| other.is_some_and(|other| node.is_shared_with(other)))
    };
    nodes(false).next().is_none()
        || nodes(true).count() > nodes(false).count()
            && nodes(true).flatten().filter(is_intact).count() >= blocking(replied.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_intact_nodes_prove_that_a_record_is_absent() {
        let at = |unix_ms| Some(AdmissionRecord { unix_ms, is_initial: true });
        let two = [true, true, false];
        assert!(proves_absence(&two, &[at(5), at(5), at(5)], 0));
        assert!(proves_absence(&two, &[at(5), at(6), None], 6));
        assert!(!proves_absence(&two, &[at(5), at(7), at(5)], 6));
        assert!(!proves_absence(&two, &[at(5), None, at(5)], 6));
        assert!(!proves_absence(&[true, false, false], &[at(5); 3], 6));
        let readmitted = Some(AdmissionRecord { unix_ms: 5, is_initial: false });
        assert!(!proves_absence(&two, &[at(5), readmitted, at(5)], 0));
        assert!(!proves_absence(&two, &[readmitted; 3], 0));
        assert!(proves_absence(&[true; 3], &[None; 3], 0));
    }
}
