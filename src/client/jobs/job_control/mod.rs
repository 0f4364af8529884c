//! Inspecting and controlling scheduled jobs. Only a removal needs the job's lock.
//!
//! Three records hold the state of a job. Its *history* holds its schedules and its last run.
//! Its *pause* and its *trigger* each hold an operator's request: to suspend scheduled runs, and to
//! run the job now. A request is *open* until the job is resumed, or the run is taken or withdrawn.

mod requests;

use std::time::Duration;

use futures::{FutureExt, future::try_join_all};

use super::{
    history::History,
    job_request::{JobRequest, RequestState},
    job_status::{JobOutcome, JobRun, JobStatus},
    schedule::system_time,
};
use crate::{
    backend::interface::{Lease, NewRecord, RecordKind},
    client::locker::Locker,
    types::{AcquireError, FailedAttempt, check_name},
};

/// Leaves most of the request limit to the application.
const CONCURRENT_JOBS: usize = 32;

/// The error returned by the methods that control a scheduled job.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JobError {
    /// No replica has scheduled a job with this name.
    #[error("no replica has scheduled a job named {name:?}")]
    Unknown {
        /// The requested name.
        name: String,
    },
    /// The name is invalid, or too few nodes replied. The request may still take effect.
    #[error(transparent)]
    Acquire(#[from] AcquireError),
}

crate::types::error_debug::debug_as_display!(JobError);

impl Locker {
    /// Returns the state of every job that a replica has [scheduled](Self::schedule), sorted by name.
    ///
    /// On Redis, this scans the whole database and needs the `+scan` permission. Like
    /// [`holders`](Self::holders), it is not meant for many concurrent calls.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::NoQuorum`] if too few nodes reply, or if no job is found during a
    /// quarantine: replicas register lost jobs again once it ends. Returns
    /// [`AcquireError::ShutDown`] after a shutdown.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(locker: quorumlock::Locker) -> Result<(), quorumlock::JobError> {
    /// for job in locker.jobs().await? {
    ///     if let Some(error) = &job.last_error {
    ///         println!("pausing {}, which failed with {error:?}", job.name);
    ///         locker.pause_job(&job.name).await?;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn jobs(&self) -> Result<Vec<JobStatus>, AcquireError> {
        self.wait_for_startup().await?;
        let mut jobs = Vec::new();
        for shard in self.shards() {
            jobs.extend(shard.jobs_of_shard().boxed().await?);
        }
        jobs.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(jobs)
    }

    async fn jobs_of_shard(&self) -> Result<Vec<JobStatus>, AcquireError> {
        let mut names = Vec::from_iter(self.backend.list(RecordKind::History, "").await?);
        names.retain(|name| check_name(name).is_ok());

        let mut jobs = Vec::new();
        for names in names.chunks(CONCURRENT_JOBS) {
            let page = try_join_all(names.iter().map(|name| self.job_status(name))).boxed().await?;
            jobs.extend(page.into_iter().flatten());
        }

        if jobs.is_empty() {
            self.check_jobs_are_known()?;
        }
        Ok(jobs)
    }

    /// Like [`jobs`](Self::jobs), but for one job, and without the `+scan` permission.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::Options`] for an invalid name. Otherwise, see [`jobs`](Self::jobs).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn job(&self, name: &str) -> Result<Option<JobStatus>, AcquireError> {
        check_name(name)?;
        self.wait_for_startup().await?;
        let job = self.job_status(name).boxed().await?;
        if job.is_none() {
            self.for_lock(name)
                .check_jobs_are_known()
                .map_err(|error| self.failed_to("find the job", name, error))?;
        }
        Ok(job)
    }

    /// Derives a job's status from its records, without taking its lock. Returns `None` if the job
    /// is not registered.
    async fn job_status(&self, name: &str) -> Result<Option<JobStatus>, AcquireError> {
        let (history, pause, trigger) = tokio::try_join!(
            self.read_history(name),
            self.read_request(RecordKind::Pause, name),
            self.read_request(RecordKind::Trigger, name),
        )?;
        let Some(history) = history else { return Ok(None) };

        // Checking for an interrupted run may read the history again, and find the job removed.
        let Some((history, last_run)) = self.check_last_run(name, history).await? else {
            return Ok(None);
        };

        let next_retry = self.next_retry(name, &history, pause).await;
        let now = self.unix_ms(name);
        let last_attempt = history.pending_last_attempt(pause.unix_ms, now);
        let retry_at = next_retry.into_iter().chain(last_attempt).min();
        // Replicas may have registered different schedules. Show the latest, preferring those in use.
        let deployment = history.deployment(now);
        let next_occurrence_at = deployment.map(|deployment| deployment.next);
        let next_run = match retry_at.or(next_occurrence_at) {
            _ if pause.is_open() => None,
            // A schedule without a further occurrence stores `u64::MAX`.
            None | Some(u64::MAX) => None,
            Some(due_at) => Some(system_time(due_at)),
        };

        Ok(Some(JobStatus {
            name: name.to_owned(),
            schedule: deployment.map(|deployment| deployment.text.clone()),
            next_run,
            is_paused: pause.is_open(),
            is_triggered: trigger.is_pending(now),
            last_run,
            last_error: history.error,
        }))
    }

    /// Returns the latest history and its last run, or `None` if the job has just been removed.
    /// A run that is stored as running counts as interrupted if its host no longer holds the lock.
    async fn check_last_run(
        &self,
        name: &str,
        history: History,
    ) -> Result<Option<(History, Option<JobRun>)>, AcquireError> {
        let run = match history.last_run() {
            Some(run) if run.outcome == JobOutcome::Running => run,
            last_run => return Ok(Some((history, last_run))),
        };
        let holder = self.writer(name).await?;
        if holder.map(|holder| holder.identity) == run.host {
            return Ok(Some((history, Some(run))));
        }

        // If the run has ended normally since the first read, the history has changed.
        let Some(latest) = self.read_history(name).await? else { return Ok(None) };
        let last_run = if latest == history {
            Some(JobRun { outcome: JobOutcome::Interrupted, ..run })
        } else {
            latest.last_run()
        };
        Ok(Some((latest, last_run)))
    }

    /// Returns when a failed occurrence is due again, if a replica is left to retry it.
    async fn next_retry(&self, name: &str, history: &History, pause: JobRequest) -> Option<u64> {
        let retry = history.pending_retry(pause.unix_ms)?;
        if retry.needs_standby && !self.has_standby(name).await {
            return None;
        }
        Some(retry.due)
    }

    /// Whether a replica is known to wait for the job's lock.
    async fn has_standby(&self, name: &str) -> bool {
        let holders = self.backend.holders(&[name.to_owned()]).await.unwrap_or_default();
        holders.iter().flatten().any(|holder| holder.waiters > Some(0))
    }

    /// Stops all replicas from starting scheduled runs and retries of a job, until
    /// [`resume_job`](Self::resume_job). Returns false if the job was already paused.
    ///
    /// A run in progress continues. Replicas read the pause within 2 s, and from then on restore it
    /// if the servers lose it.
    ///
    /// # Errors
    ///
    /// Returns [`JobError::Unknown`] if there is no such job, or [`JobError::Acquire`] if the name
    /// is invalid, the client is `inspect_only` or too few nodes reply. The call can be repeated.
    /// During a quarantine, every name is accepted, because the servers may have lost the job.
    ///
    /// # Cancel safety
    ///
    /// If cancelled, the request may or may not take effect.
    pub async fn pause_job(&self, name: &str) -> Result<bool, JobError> {
        self.check_job(name).boxed().await?;
        let (has_changed, _) = self.set_pause(name, RequestState::Open).boxed().await?;
        Ok(has_changed)
    }

    /// Ends a [pause](Self::pause_job). Returns false if the job was not paused.
    ///
    /// The job next runs at its first scheduled time after this call; it does not catch up.
    ///
    /// The pause ends at once. If the job was paused, or during a quarantine, the call then waits
    /// 3 s for the replicas to read the change, so that none restores the pause after a crash.
    /// If the servers fail meanwhile, it retries for up to the client's wait timeout. **Repeat a
    /// call that fails**, because the job may be paused again.
    ///
    /// This also ends the pause of a [removed](Self::remove_job) job. The resumption is stored even if the
    /// call returns [`JobError::Unknown`], because the servers may have lost the job with its pause.
    ///
    /// A replica that is cut off for those 3 s can still restore the pause after a data loss,
    /// unless another replica has read the resumption.
    ///
    /// # Errors
    ///
    /// See [`pause_job`](Self::pause_job).
    ///
    /// # Cancel safety
    ///
    /// See [`pause_job`](Self::pause_job).
    pub async fn resume_job(&self, name: &str) -> Result<bool, JobError> {
        let known = match self.check_job(name).boxed().await {
            Err(error @ JobError::Acquire(_)) => return Err(error),
            known => known,
        };

        // Even an unknown job is resumed, because the servers may have lost it with its pause.
        let (was_paused, resumed) = self.set_pause(name, RequestState::Closed).boxed().await?;
        if was_paused || self.is_quarantined(name) {
            self.spread_resumption(name, resumed).boxed().await?;
        }
        // A removed job keeps its pause.
        if was_paused { Ok(true) } else { known.map(|()| false) }
    }

    /// Requests one run of a job, even if it is paused. Returns false if an earlier request is
    /// still waiting, in which case both share one run. During a quarantine, this request replaces
    /// the earlier one, and gets a run of its own if a replica starts that one meanwhile.
    ///
    /// Concurrent requests that precede a run may share it even if both return true. A replica that
    /// stops just after it has taken a request can drop that request.
    ///
    /// A replica starts the run within 5 s, or after the run in progress. If the current occurrence
    /// can still start then, because it is due, was missed or has failed, the run is that occurrence:
    /// it receives the occurrence's time, counts as an attempt, and completes it by succeeding.
    /// Otherwise it is an extra run, which receives the time of the request and is not retried.
    ///
    /// A request that is still waiting when an occurrence becomes due therefore gets no run of its
    /// own. An interrupted occurrence counts as failed here. The run is always an extra one if
    /// [`total_attempts`](crate::Schedule::total_attempts) is used up, or if the job has been
    /// paused since the occurrence.
    ///
    /// An extra run is not retried even if its replica crashes before the start. An occurrence that
    /// becomes due during it waits, for up to [`catch_up`](crate::Schedule::catch_up). If a request
    /// that was started or cancelled returns from a snapshot, a running replica closes it again.
    ///
    /// A request expires after a day.
    ///
    /// # Errors
    ///
    /// See [`pause_job`](Self::pause_job). Repeating a failed call can cause a second run.
    ///
    /// # Cancel safety
    ///
    /// See [`pause_job`](Self::pause_job).
    pub async fn trigger_job(&self, name: &str) -> Result<bool, JobError> {
        self.check_job(name).boxed().await?;
        let stored = self.read_request(RecordKind::Trigger, name).boxed().await?;
        let now = self.unix_ms(name);
        let update = stored.open(now);

        if stored.is_pending(now) {
            // After a restart, this may be an old request from a snapshot, which replicas close again.
            if self.is_quarantined(name) {
                self.update_trigger(name, update.stamped(now)).boxed().await?;
            }
            return Ok(false);
        }

        // If a later record is closed, a request has been handled since this call began.
        let later = self.update_trigger(name, update).boxed().await?;
        Ok(later.is_none_or(|later| !later.is_open()))
    }

    /// Withdraws a [requested run](Self::trigger_job) that has not started. Returns false if there
    /// is none. A run in progress continues.
    ///
    /// If the call races with a replica while a Redis node is down, it can fail because it cannot
    /// determine which of them was first.
    ///
    /// # Errors
    ///
    /// See [`pause_job`](Self::pause_job).
    ///
    /// # Cancel safety
    ///
    /// See [`pause_job`](Self::pause_job).
    pub async fn cancel_job_trigger(&self, name: &str) -> Result<bool, JobError> {
        self.check_job(name).boxed().await?;
        let stored = self.read_request(RecordKind::Trigger, name).boxed().await?;
        let now = self.unix_ms(name);

        // A failed call may have left its withdrawal on a minority. A closed record stays,
        // because the replica that wrote it may be about to start the run.
        if stored.state == RequestState::Closed {
            return Ok(false);
        }
        let is_withdrawn = self.withdraw_trigger(name, stored.withdraw(now)).boxed().await?;
        Ok(stored.is_pending(now) && is_withdrawn)
    }

    /// Removes a retired job: its history and any requested run. Returns false if there
    /// is no such job. Completion records are kept.
    ///
    /// This acquires the job's lock, so it waits for a run or a backoff for up to the client's wait
    /// timeout. A replica that still schedules the job registers it as new.
    ///
    /// A pause stays, so a later job of this name does not run until [`resume_job`](Self::resume_job).
    ///
    /// # Errors
    ///
    /// Returns the errors of [`acquire`](Self::acquire), or [`AcquireError::NoQuorum`] if too few
    /// nodes store the removal. The call can be repeated.
    ///
    /// # Cancel safety
    ///
    /// If cancelled, the job may be partly removed.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), quorumlock::AcquireError> {
    /// # let locker = quorumlock::Locker::open("memory://").await.unwrap();
    /// locker.remove_job("billing").await?;
    /// assert_eq!(locker.job("billing").await?, None);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn remove_job(&self, name: &str) -> Result<bool, AcquireError> {
        let guard = self.acquire(name).await?;
        let removed = self.remove_records(&*guard.lease()).boxed().await;
        guard.release().await.ok();

        removed.map_err(|error| self.failed_to("remove the job", name, error))
    }

    /// Withdraws a job's trigger, and marks its history as removed.
    ///
    /// The records are overwritten instead of deleted, because a deleted record could be restored
    /// from a node's outdated copy.
    ///
    /// Returns whether there was a job or a requested run to remove.
    async fn remove_records(&self, lease: &dyn Lease) -> Result<bool, AcquireError> {
        let name = lease.name();
        // With a maximum age of zero, the reads disregard any earlier loss of data.
        let max_age = Duration::ZERO;
        let (history, pause, trigger) = tokio::try_join!(
            lease.read(RecordKind::History, name, max_age),
            lease.read(RecordKind::Pause, name, max_age),
            lease.read(RecordKind::Trigger, name, max_age),
        )?;
        let pause = JobRequest::parse(pause);
        let trigger = JobRequest::parse(trigger);
        let now = self.unix_ms(name);

        if history.is_none() && !trigger.is_open() {
            return Ok(false);
        }
        // A job that was removed earlier may still have a history, but is not registered.
        let was_registered = History::of_registered_job(history.clone()).is_some();

        self.update_trigger(name, trigger.withdraw(now)).await?;
        if !pause.is_open() {
            // Replicas that still schedule the job ignore all occurrences before a resumption, and so
            // treat the job as new. `stamped` supersedes the updates that the servers have lost.
            self.write_request(RecordKind::Pause, name, pause.close(now).stamped(now)).await?;
        }

        let mut history = History::parse(history);
        history.remove(now);
        self.write_history(lease, &mut history).await?;
        tracing::debug!(job = name, "removed the job");

        Ok(was_registered || trigger.is_open())
    }

    /// Fails unless the job is registered, or the servers may just have lost it.
    async fn check_job(&self, name: &str) -> Result<(), JobError> {
        check_name(name).map_err(AcquireError::from)?;
        self.wait_for_startup().await?;
        if self.read_history(name).await?.is_none() && !self.is_quarantined(name) {
            return Err(JobError::Unknown { name: name.to_owned() });
        }
        Ok(())
    }

    /// Stores the next revision of the history of the job that `lease` locks.
    pub(super) async fn write_history(
        &self,
        lease: &dyn Lease,
        history: &mut History,
    ) -> Result<(), AcquireError> {
        let started = self.clock.now();
        lease.write(lease.name(), &NewRecord::History(history.revise())).await.map_err(|nodes| {
            let quorum = self.backend.quorum_size();
            let waited = self.clock.now().since(started);
            let attempt = FailedAttempt { quorum, nodes, attempts: 1, waited };
            self.failed_to("store the history of", lease.name(), AcquireError::NoQuorum(attempt))
        })
    }

    /// The time that schedules follow: that of the servers, if they report one.
    pub(in crate::client) fn unix_ms(&self, name: &str) -> u64 {
        self.backend_for(name).unix_ms().unwrap_or_else(|| self.clock.unix_ms())
    }
}
