//! Reads and writes the pause and trigger records, despite lost replies and lost data.

use std::time::Duration;

use tokio::time::sleep;

use crate::{
    backend::{
        interface::RecordKind,
        status::{NodeState, NodeStatus},
    },
    client::{
        jobs::{
            history::History,
            job_request::{JobRequest, RequestState},
        },
        locker::{JOB_POLL_INTERVAL, Locker},
    },
    types::{
        AcquireError, FailedAttempt, NodeOutcome, NodeReport, NodeReports, Record,
        explanation::Cause, record::superseded,
    },
};

/// A write fails if its reply is lost, or if another client updates the record at the same time.
const MAX_WRITES: u32 = 3;
/// The time within which every connected replica reads an update.
const SPREAD_TIME: Duration = JOB_POLL_INTERVAL.saturating_add(Duration::from_secs(1));
const UNCONFIRMED: &str = "confirm that the pause has ended; repeat the call for the job";

/// What has happened to a resumption while the replicas had time to read it.
#[derive(PartialEq, Eq)]
enum Resumption {
    /// It, or a later update, is stored, and the servers were available.
    Undisturbed,
    /// It is stored now, but a loss or an outage may have kept the replicas from reading it.
    MayBeUnread,
}

impl Locker {
    /// Pauses the job if `state` is `Open`, and otherwise resumes it. Retries a failed write.
    /// Returns whether the state changed, and the record that was written.
    pub(super) async fn set_pause(
        &self,
        name: &str,
        state: RequestState,
    ) -> Result<(bool, JobRequest), AcquireError> {
        debug_assert_ne!(state, RequestState::Withdrawn, "a pause is never withdrawn");
        let should_pause = state == RequestState::Open;
        let mut writes = 1_u32;
        let mut has_changed = false;
        loop {
            let stored = self.read_request(RecordKind::Pause, name).await?;
            let now = self.unix_ms(name);
            let is_change = stored.is_open() != should_pause;
            // A failed write may still have been applied. The retry then finds the job already in
            // `state`, although this call changed it, so `has_changed` stays true once it is set.
            has_changed |= is_change;

            // Write even if the state is unchanged. A failed call may have stored it on only a
            // minority of nodes, and the job's replicas may have cached a different state.
            // An unchanged state keeps the time at which it was set.
            let changed_at = if is_change { now } else { stored.unix_ms };
            // Revisions order the updates of a record. `stamped` raises this one to at least `now`,
            // so that it also supersedes an earlier update that the servers have lost.
            let update = stored.update(state, changed_at).stamped(now);
            match self.write_request(RecordKind::Pause, name, update).await {
                Ok(()) => {
                    tracing::debug!(job = name, ?state, has_changed, "updated the job's pause");
                    return Ok((has_changed, update));
                }
                Err(_) if writes < MAX_WRITES => writes = writes.saturating_add(1),
                Err(error) => return Err(error),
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
            if self.keep_resumption(name, resumed).await? == Resumption::Undisturbed {
                break;
            }
        }
        Ok(())
    }

    /// Checks that a resumption is still stored, and writes it again if it is lost. Waits out an
    /// outage for up to the wait timeout.
    async fn keep_resumption(
        &self,
        name: &str,
        resumed: JobRequest,
    ) -> Result<Resumption, AcquireError> {
        let started = self.clock.now();
        let wait = self.default_params()?.wait;
        let mut had_outage = false;
        loop {
            let checked = match self.read_request(RecordKind::Pause, name).await {
                Ok(stored) if stored.precedes(resumed) => {
                    tracing::debug!(job = name, "rewriting the job's lost resumption");
                    let written = self.write_request(RecordKind::Pause, name, resumed).await;
                    written.map(|()| Resumption::MayBeUnread)
                }
                Ok(_) if had_outage => Ok(Resumption::MayBeUnread),
                Ok(_) => Ok(Resumption::Undisturbed),
                Err(error) => Err(error),
            };

            let waited = self.clock.now().since(started);
            match checked {
                Ok(resumption) => return Ok(resumption),
                Err(error) if error.is_retryable() && waited < wait => had_outage = true,
                Err(error) => return Err(self.failed_to(UNCONFIRMED, name, error.waited(waited))),
            }
            sleep(JOB_POLL_INTERVAL).await;
        }
    }

    /// Writes `update` to the job's trigger record, retrying a failed write. Returns `None` once it
    /// is written, or the stored record if that has superseded `update`.
    ///
    /// A write that reports failure may still have been applied, and a replica may have acted on it.
    /// Retries therefore keep the revision of `update`, so they cannot overwrite that replica's record.
    pub(super) async fn update_trigger(
        &self,
        name: &str,
        update: JobRequest,
    ) -> Result<Option<JobRequest>, AcquireError> {
        let mut writes = 1_u32;
        loop {
            let Err(error) = self.write_request(RecordKind::Trigger, name, update).await else {
                tracing::debug!(job = name, state = ?update.state, "updated the job's trigger");
                return Ok(None);
            };

            if let Ok(stored) = self.read_request(RecordKind::Trigger, name).await
                && update.is_overtaken_by(stored)
            {
                return Ok(Some(stored));
            }

            // If a node refused a withdrawal as outdated, a replica may have started the run. A
            // retry could still succeed, because reads copy the partly written withdrawal to the
            // other nodes. The caller would then wrongly report the run as cancelled.
            let may_have_started = update.is_withdrawn() && stale_refusals(&error) > 0;
            if may_have_started || writes >= MAX_WRITES {
                return Err(error);
            }
            writes = writes.saturating_add(1);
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
    pub(super) fn is_quarantined(&self, name: &str) -> bool {
        let shard = self.for_lock(name);
        shard.is_quarantined_with(&shard.nodes())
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
        let quorum = self.backend.quorum_size();
        let mut nodes = NodeReports::new(reports.collect());
        nodes.explanation.cause = Cause::Quarantine;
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
        read.map_err(|error| self.failed_to("read the job", name, error))
    }

    pub(in crate::client) async fn write_request(
        &self,
        kind: RecordKind,
        name: &str,
        request: JobRequest,
    ) -> Result<(), AcquireError> {
        let written = self.backend.update_request(kind, name, &request.record()).await;
        written.map_err(|error| self.failed_to("update the job", name, error))
    }
}

/// Counts the nodes that refused a write because they store another update of the same or a later revision.
fn stale_refusals(error: &AcquireError) -> usize {
    error.count_failures(|failure| *failure == superseded())
}
