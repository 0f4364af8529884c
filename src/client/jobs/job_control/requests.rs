//! Reads and writes the pause and trigger records, despite lost replies and lost data.

use std::time::Duration;

use tokio::time::sleep;

use crate::{
    backend::{
        interface::RecordKind,
        status::{NodeState, NodeStatus},
    },
    client::locker::Locker,
    types::{
        AcquireError, FailedAttempt, JobRequest, NodeOutcome, NodeReport, NodeReports, Record,
        history::History, job_request::POLL_INTERVAL, record::superseded,
    },
};

/// A write fails if its reply is lost, or if another client updates the record at the same time.
const MAX_WRITES: u32 = 3;
/// The time within which every connected replica reads an update.
const SPREAD_TIME: Duration = POLL_INTERVAL.saturating_add(Duration::from_secs(1));
const UNCONFIRMED: &str = "confirm that the pause has ended; repeat the call for the job";

impl Locker {
    /// Returns whether the state changed, and the record that was written.
    pub(super) async fn set_pause(
        &self,
        name: &str,
        is_open: bool,
    ) -> Result<(bool, JobRequest), AcquireError> {
        let (mut writes, mut has_changed) = (1_u32, false);
        loop {
            let (stored, now) = (self.read_request(RecordKind::Pause, name).await?, self.unix_ms());
            has_changed |= stored.is_open != is_open;
            // An unchanged state is rewritten, because a failed call may have left it on a
            // minority, and because replicas may remember another one.
            let time = if stored.is_open == is_open { stored.unix_ms } else { now };
            let update = stored.update(is_open, time).stamped(now);
            match self.write_request(RecordKind::Pause, name, update).await {
                Err(_) if writes < MAX_WRITES => writes = writes.saturating_add(1),
                written => return written.map(|()| (has_changed, update)),
            }
        }
    }

    /// Keeps a resumption stored until the replicas have read it. A replica that only knows the
    /// pause would restore that after a loss.
    pub(super) async fn spread_resumption(
        &self,
        name: &str,
        resumed: JobRequest,
    ) -> Result<(), AcquireError> {
        for _ in 0..MAX_WRITES {
            sleep(SPREAD_TIME).await;
            if self.keep_resumption(name, resumed).await? {
                break;
            }
        }
        Ok(())
    }

    /// Writes a resumption again if it is lost, and waits out an outage for up to the wait timeout.
    /// Returns false if either has happened, because the replicas may then not have read it.
    async fn keep_resumption(&self, name: &str, resumed: JobRequest) -> Result<bool, AcquireError> {
        let (started, wait) = (self.clock.now(), self.default_params()?.wait);
        let mut is_undisturbed = true;
        loop {
            let kept = match self.read_request(RecordKind::Pause, name).await {
                Ok(stored) if stored.precedes(resumed) => {
                    self.write_request(RecordKind::Pause, name, resumed).await.map(|()| false)
                }
                read => read.map(|_| is_undisturbed),
            };
            let waited = self.clock.now().since(started);
            match kept {
                Err(error) if error.is_retryable() && waited < wait => is_undisturbed = false,
                kept => {
                    return kept.map_err(|error| error.waited(waited).context(UNCONFIRMED, name));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stores an update of the trigger, or returns the record that has overtaken it.
    ///
    /// A replica may already have acted on a write that failed. Every attempt therefore has the
    /// same revision, which cannot replace the replica's record.
    pub(super) async fn update_trigger(
        &self,
        name: &str,
        update: JobRequest,
    ) -> Result<Option<JobRequest>, AcquireError> {
        let mut writes = 1_u32;
        loop {
            let Err(error) = self.write_request(RecordKind::Trigger, name, update).await else {
                return Ok(None);
            };
            match self.read_request(RecordKind::Trigger, name).await {
                Ok(stored) if update.is_overtaken_by(stored) => return Ok(Some(stored)),
                // A replica may have taken the request. Its next read spreads the withdrawal from a
                // minority, after which a retry would succeed although the job runs.
                _ if update.is_withdrawn && stale_refusals(&error) > 0 => return Err(error),
                _ if writes < MAX_WRITES => writes = writes.saturating_add(1),
                _ => return Err(error),
            }
        }
    }

    /// Returns false if a replica or another operator has updated the trigger first.
    pub(super) async fn withdraw_trigger(
        &self,
        name: &str,
        withdrawal: JobRequest,
    ) -> Result<bool, AcquireError> {
        match self.update_trigger(name, withdrawal).await {
            Ok(later) => Ok(later.is_none()),
            Err(error) if stale_refusals(&error) >= self.backend.quorum_size() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether too few nodes can vote, and at least one of them is quarantined.
    pub(super) fn is_quarantined(&self) -> bool {
        self.is_quarantined_with(&self.nodes())
    }

    fn is_quarantined_with(&self, nodes: &[NodeStatus]) -> bool {
        let is_quarantined =
            nodes.iter().any(|node| matches!(node.state, NodeState::Quarantined { .. }));
        !self.is_ready() && is_quarantined
    }

    /// Fails during a quarantine. The servers may then have lost jobs, and replicas cannot
    /// register them again without their locks.
    pub(super) fn check_jobs_are_known(&self) -> Result<(), AcquireError> {
        let nodes = self.nodes();
        if !self.is_quarantined_with(&nodes) {
            return Ok(());
        }
        let reports = nodes.into_iter().filter_map(|status| {
            let outcome = NodeOutcome::Failed(status.state.grant_failure()?);
            Some(NodeReport { node: status.node, outcome })
        });
        let (quorum, nodes) = (self.backend.quorum_size(), NodeReports::new(reports.collect()));
        let attempt = FailedAttempt { quorum, nodes, attempts: 1, waited: Duration::ZERO };
        Err(AcquireError::NoQuorum(attempt))
    }

    /// Returns `None` if the job is not registered.
    pub(super) async fn read_history(&self, name: &str) -> Result<Option<History>, AcquireError> {
        self.read_record(RecordKind::History, name).await.map(History::of_registered_job)
    }

    pub(super) async fn read_request(
        &self,
        kind: RecordKind,
        name: &str,
    ) -> Result<JobRequest, AcquireError> {
        self.read_record(kind, name).await.map(JobRequest::parse)
    }

    async fn read_record(
        &self,
        kind: RecordKind,
        name: &str,
    ) -> Result<Option<Record>, AcquireError> {
        let read = self.backend.read_state(kind, name).await;
        read.map_err(|error| error.context("read the job", name))
    }

    pub(in crate::client) async fn write_request(
        &self,
        kind: RecordKind,
        name: &str,
        request: JobRequest,
    ) -> Result<(), AcquireError> {
        let written = self.backend.update_request(kind, name, &request.record()).await;
        written.map_err(|error| error.context("update the job", name))
    }
}

/// Counts the nodes that refused a write because they store another update of the same or a later revision.
fn stale_refusals(error: &AcquireError) -> usize {
    error.count_failures(|failure| *failure == superseded())
}
