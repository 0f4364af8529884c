//! Job records: one expiring key on each node.
//!
//! A record is written to a quorum before the lock is released, and read from a quorum after the
//! lock is granted. The next holder therefore finds it on at least one node, unless that node has
//! lost its data.
//!
//! If the nodes that replied may have lost data, a read waits up to 2 s for the others.
//!
//! A *state record* (a job's history, pause or trigger) is updated in revisions, so a node's copy can be
//! outdated. For the other kinds, any one copy is enough.

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use tokio::time::{sleep, timeout};

use crate::{
    backend::{
        interface::RecordKind,
        limits::throttle::Kind,
        loss::Expiring,
        redis::{
            admission::AdmissionRecord,
            protocol::Operation,
            quorum::{Quorum, lease::Lease, round::Round},
            safety::tally::Tally,
        },
    },
    runtime::Moment,
    types::{
        AcquireError, Answer, ErrorCode, Key, NodeFailure, NodeOutcome, NodeReports, Record,
        blocking, millis,
    },
};

/// How long to wait for a slow node whose reply is needed.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The value and remaining TTL of a key, if it exists.
type Stored = Option<(String, Duration)>;

/// The copy of a record that counts.
struct Found {
    record: Record,
    /// The stored form of `record`.
    value: String,
    /// Each node's copy, or `None` if the node did not reply.
    replies: Vec<Option<Stored>>,
}

/// The copies of one record. Only state records may be accessed without the job's lock.
pub(crate) struct Copies {
    pub(crate) quorum: Arc<Quorum>,
    pub(crate) kind: RecordKind,
    pub(crate) key: Key,
    pub(crate) timeout: Duration,
}

impl Copies {
    /// Returns the record if any node has it, and repairs outdated and missing copies in the
    /// background.
    ///
    /// `lease` and `lock` are the job's lock and its key. `max_age` is the age of the oldest record
    /// that the read should find.
    pub(crate) async fn read(
        self,
        lease: &Lease,
        lock: &Key,
        max_age: Duration,
    ) -> Result<Option<Record>, AcquireError> {
        let Some(found) = self.find(max_age).await? else {
            return Ok(None);
        };

        if self.kind.is_state() {
            self.update_outdated(&found);
        }

        let Found { record, value, replies } = found;
        // The record of a job's first attempt is not copied, because a late copy of it could outlive
        // the completion record.
        if RecordKind::COPIED.contains(&self.kind) {
            self.copy_where_missing(&record, value, &replies, lease, lock);
        }
        Ok(Some(record))
    }

    /// Copies the record, in the background, to the nodes that have replied without it.
    ///
    /// `value` is the stored form of `record`. `lease` and `lock` are the job's lock and its key.
    fn copy_where_missing(
        &self,
        record: &Record,
        value: String,
        replies: &[Option<Stored>],
        lease: &Lease,
        lock: &Key,
    ) {
        // A delayed copy must not recreate a record that a later holder has deleted, so it must
        // arrive while this lease is valid. The node therefore checks that this owner has the lock
        // key. That key can outlive the lease, so its TTL must also exceed a margin: the part of the
        // full TTL that the lease no longer covers.
        let margin_ms = millis(lease.params.ttl.saturating_sub(lease.remaining()));
        let copy = Operation::CopyRecord {
            key: self.key.clone(),
            text: value,
            ttl_ms: millis(record.remaining),
            lock: lock.clone(),
            owner: lease.owner(),
            margin_ms,
        };

        // `Some(None)` is a node that has replied without a copy.
        let lacks_record = |index: usize| replies.get(index) == Some(&Some(None));
        // The drivers send this before the lock's release, so there is no need to wait.
        drop(self.send(&copy, lacks_record));
    }

    /// Overwrites the outdated copies of a state record (history, pause or trigger), which a node can have
    /// after a restart from a snapshot.
    fn update_outdated(&self, found: &Found) {
        let Found { record, value, replies } = found;
        // The node only replaces revisions below `revision`, which protects any write since the read.
        let update = Operation::UpdateRecord {
            key: self.key.clone(),
            text: value.clone(),
            ttl_ms: millis(record.remaining),
            revision: record.revision.saturating_add(1),
        };
        let is_outdated = |index: usize| match replies.get(index) {
            // The node has replied, and has a copy.
            Some(Some(Some((stored, _)))) => stored != value,
            _ => false,
        };
        drop(self.send(&update, is_outdated));
    }

    /// Reads the record without repairing it.
    pub(crate) async fn peek(self) -> Result<Option<Record>, AcquireError> {
        Ok(self.find(Duration::ZERO).await?.map(|found| found.record))
    }

    /// Reads all nodes. Fails if too few reply to establish the record or its absence.
    async fn find(&self, max_age: Duration) -> Result<Option<Found>, AcquireError> {
        let started = self.quorum.clock.now();
        let reads = self.collect(started, max_age).await?;
        let replies: Vec<_> = reads.iter().map(|read| read.clone().ok()).collect();
        let has_quorum = replies.iter().flatten().count() >= self.quorum.majority_size();
        let found = self.select_copy(replies);

        // A copy of a state record can be outdated, but a quorum includes the latest one.
        let one_copy_suffices = found.is_some() && !self.kind.is_state();
        if one_copy_suffices || has_quorum {
            return Ok(found);
        }

        Err(self.no_quorum(reads, started))
    }

    fn no_quorum(&self, reads: Vec<Result<Stored, NodeFailure>>, started: Moment) -> AcquireError {
        let outcomes: Vec<NodeOutcome> =
            reads.into_iter().map(|read| read.map(|_| Answer::Missing).into()).collect();
        AcquireError::NoQuorum(self.quorum.failed_attempt(&outcomes, started))
    }

    /// Selects the newest copy, or the oldest one of a first attempt.
    fn select_copy(&self, replies: Vec<Option<Stored>>) -> Option<Found> {
        let copies = replies
            .iter()
            .flatten()
            .flatten()
            .map(|(value, ttl)| (Record::parse(value, *ttl), value.clone()));

        // The revisions restart after a data loss that spares one copy, and the next write must exceed it.
        let revision = copies.clone().map(|(record, _)| record.revision).max()?;
        let (record, value) =
            if self.kind == RecordKind::FirstAttempt { copies.min()? } else { copies.max()? };
        Some(Found { record: Record { revision, ..record }, value, replies })
    }

    /// Returns each node's copy of the record, or its failure.
    ///
    /// Retries the failed nodes until a copy is found, the replies cover every record written
    /// within `max_age`, or `MAX_WAIT` has passed since `started`. Fails if the client's own
    /// load has kept it from reading a node that it needs.
    async fn collect(
        &self,
        started: Moment,
        max_age: Duration,
    ) -> Result<Vec<Result<Stored, NodeFailure>>, AcquireError> {
        let Quorum { drivers, registry, clock, .. } = &*self.quorum;
        let since_ms = registry.server_unix_ms().saturating_sub(millis(max_age));
        // Every node starts as timed out. Each pass reads the nodes whose entry is still a failure.
        let mut replies = vec![Err(NodeFailure::Timeout { after: MAX_WAIT }); drivers.len()];
        let mut read_timeout = self.timeout;
        let mut deadline = started.plus(MAX_WAIT);

        loop {
            // The time behind other reads must not shorten the wait for a slow node.
            let due = clock.now().plus(read_timeout);
            self.read_unanswered(&mut replies, read_timeout).await?;
            deadline = deadline.plus(clock.now().since(due));

            let has_replied: Vec<bool> = replies.iter().map(Result::is_ok).collect();
            // One copy of a state record is not enough, because another node may have a newer one.
            let is_found = !self.kind.is_state() && replies.iter().flatten().any(Option::is_some);
            let replies_cover_max_age =
                proves_absence(&has_replied, &registry.admissions(), since_ms);
            if is_found || replies_cover_max_age {
                return Ok(replies);
            }

            if replies.iter().any(|reply| reply.as_ref().is_err_and(NodeFailure::is_overload)) {
                return Err(self.no_quorum(replies, started));
            }
            let time_left = deadline.since(clock.now());
            if time_left.is_zero() {
                return Ok(replies);
            }

            sleep(RETRY_DELAY).await;
            read_timeout = read_timeout.saturating_mul(2).min(time_left);
        }
    }

    /// Reads the record on each node whose entry in `replies` is a failure, and replaces that entry if the
    /// read completes within `limit`.
    async fn read_unanswered(
        &self,
        replies: &mut [Result<Stored, NodeFailure>],
        limit: Duration,
    ) -> Result<(), AcquireError> {
        let mut unanswered: Vec<usize> = (0..replies.len()).collect();
        unanswered.retain(|index| replies.get(*index).is_some_and(Result::is_err));

        let mut reads = self.quorum.read(Kind::Step, &self.key, unanswered, limit).await?;
        while let Some((index, result)) = reads.next().await {
            match (replies.get_mut(index), result) {
                (None, _) | (_, Err(NodeFailure::Timeout { .. })) => {}
                (Some(reply), result) => *reply = result.map(if_expiring),
            }
        }
        Ok(())
    }

    /// Writes the record to all nodes. Fails unless a quorum confirms it.
    pub(crate) async fn write(
        self,
        text: String,
        ttl: Duration,
        revision: Option<u64>,
    ) -> Result<(), NodeReports> {
        let key = self.key.clone();
        let ttl_ms = millis(ttl);
        let operation = match revision {
            Some(revision) => Operation::UpdateRecord { key, text, ttl_ms, revision },
            None => Operation::Remember { key, text, ttl_ms },
        };
        let mut round = self.send(&operation, |_| true);

        // Every copy helps, but only a quorum is worth more than a node timeout.
        timeout(self.timeout, round.decided(Duration::MAX, confirmed_by(usize::MAX))).await.ok();
        round.decided(MAX_WAIT, confirmed_by(self.quorum.majority_size())).await;

        let nodes = self.quorum.reports(round.outcomes());
        if nodes.done() < self.quorum.majority_size() { Err(nodes) } else { Ok(()) }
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
            if let Some(driver) = self.quorum.drivers.get(reply_to.index()) {
                driver.execute(operation.clone(), MAX_WAIT.max(self.timeout), reply_to, None);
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
        let driver = self.drivers.get(index).ok_or(())?;
        match driver.read(key.clone(), limit, None).await {
            Ok(stored) => Ok(if_expiring(stored).map(|(value, left)| Record::parse(&value, left))),
            Err(failure) if failure.error_code() == Some(ErrorCode::WrongType) => Ok(None),
            Err(_) => Err(()),
        }
    }
}

/// Ignores a key without a TTL, because every record has one.
fn if_expiring(stored: Stored) -> Stored {
    stored.filter(|(_, left)| *left != Duration::MAX)
}

/// Decides a round once `needed` nodes have confirmed it, or all have replied.
fn confirmed_by(needed: usize) -> impl Fn(&[NodeOutcome]) -> Option<()> {
    move |outcomes| {
        let done = outcomes.iter().filter(|outcome| outcome.is_done()).count();
        (done >= needed || Tally::of(outcomes).is_complete()).then_some(())
    }
}

/// Whether at least one of the nodes that `replied` would have any record written since `since_ms`,
/// so that the read need not wait for the others.
///
/// A node is admitted again after each data loss. It is therefore *intact* if its latest admission
/// was no later than `since_ms`. It also counts as intact if it was admitted together with all
/// unresponsive nodes, as in a bootstrap, because they then have no older data.
pub(crate) fn proves_absence(
    replied: &[bool],
    admissions: &[Option<AdmissionRecord>],
    since_ms: u64,
) -> bool {
    // Split the admissions by whether their node has replied. An unknown admission is `None`.
    let nodes = admissions.iter().copied().zip(replied.iter().copied());
    let responsive = nodes.clone().filter(|(_, has_replied)| *has_replied).map(|(node, _)| node);
    let unresponsive = nodes.filter(|(_, has_replied)| !has_replied).map(|(node, _)| node);

    let missing_replies = unresponsive.clone().count();
    if missing_replies == 0 {
        return true;
    }
    // A read needs a quorum of replies to report an absence, however many nodes are intact.
    let has_majority_replied = responsive.clone().count() > missing_replies;
    if !has_majority_replied {
        return false;
    }

    let was_admitted_with_unresponsive = |node: &AdmissionRecord| {
        unresponsive.clone().all(|other| other.is_some_and(|other| node.is_shared_with(other)))
    };
    let is_intact =
        |node: &AdmissionRecord| node.unix_ms <= since_ms || was_admitted_with_unresponsive(node);
    let intact_replies = responsive.flatten().filter(is_intact).count();

    // Every quorum that stored a record must include an intact node that has replied.
    let enough_to_overlap_every_quorum = blocking(replied.len());
    intact_replies >= enough_to_overlap_every_quorum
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
