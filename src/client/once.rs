//! Jobs that run once across all replicas, guarded by a lock and a completion record.

use std::{pin::pin, time::Duration};

use super::{
    guard::{Guard, LockGuard},
    locker::Locker,
    with_lock::while_held,
};
use crate::types::{
    error::{AcquireError, ReleaseError},
    options::LockOptions,
    report::{NodeReports, remembered},
    retention::Retention,
};

/// The outcome of [`Locker::once`] or [`Locker::once_per`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Once<T> {
    /// This call ran the job. Contains the job's result.
    Ran(T),
    /// The job was skipped because it has already completed.
    AlreadyRan,
    /// Another caller holds the job's lock. If its run fails, the next call retries the job.
    Running,
}

/// The error returned by [`Locker::once`] and [`Locker::once_per`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OnceError<T, E> {
    /// The job did not start, because acquiring its lock or reading its completion record failed.
    #[error("the job did not start: {0}")]
    Acquire(#[source] AcquireError),
    /// The job was cancelled because the lock was lost. The next call retries it.
    #[error("the operation was cancelled because the lock was lost")]
    Lost,
    /// The job returned an error. The next call retries it.
    #[error("the job failed: {0}")]
    Body(E),
    /// The job completed, but its completion record was not confirmed, so it may run again.
    #[error("the job succeeded, but may run again because too few nodes stored its completion record [{}]", remembered(.nodes))]
    NotRemembered {
        /// The job's result.
        value: T,
        /// The outcome on each node.
        nodes: NodeReports,
    },
    /// The job completed, but the lock was lost, so another client may also have run it.
    #[error("the job succeeded, but another client may also have run it: {error}")]
    Release {
        /// The job's result.
        value: T,
        /// The error from releasing the lock.
        #[source]
        error: ReleaseError,
    },
}

impl Locker {
    /// Runs a job unless any replica is running it or has completed it within the last `remember`.
    ///
    /// `body` runs under the lock `name`. If it returns `Ok`, a completion record is stored on the
    /// servers for `remember`. If it fails, panics or loses the lock, nothing is recorded and the
    /// next call retries. A crash just before the record is written also causes a second run, so
    /// the job should be safe to repeat.
    ///
    /// If another caller holds the lock, this returns [`Once::Running`] without waiting for it.
    ///
    /// Completion records survive application restarts. On Redis, they also survive data loss as
    /// long as one node keeps a copy. If a quarantine prevents a quorum, the call first waits like
    /// [`wait_until_ready`](Self::wait_until_ready).
    ///
    /// # Errors
    ///
    /// Returns a [`OnceError`] if the job could not start, failed or may run twice. If the job
    /// completed, the error contains its result.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future cancels `body` and releases the lock in the background.
    ///
    /// # Examples
    ///
    /// To run a job once per calendar day, put the date in its name. Keep the record for longer
    /// than a day plus the clock skew between replicas.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = quorumlock::sim::SimCluster::new(3);
    /// # let locker = quorumlock::Locker::builder().sim(&cluster).new_fleet().connect().await?;
    /// # async fn close_the_books(_date: &str) -> Result<u32, std::io::Error> { Ok(7) }
    /// use quorumlock::Once;
    /// use std::time::Duration;
    ///
    /// let (date, two_days) = ("2026-12-20", Duration::from_secs(2 * 86_400));
    /// let name = format!("books of {date}");
    /// match locker.once(&name, two_days, async |_guard| close_the_books(date).await).await? {
    ///     Once::Ran(entries) => println!("{entries} entries"),
    ///     Once::AlreadyRan | Once::Running => println!("handled by another replica"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn once<T, E, F>(
        &self,
        name: &str,
        remember: Duration,
        body: F,
    ) -> Result<Once<T>, OnceError<T, E>>
    where
        F: AsyncFnOnce(&mut LockGuard) -> Result<T, E>,
    {
        self.once_as(name, Retention::After(remember), body).await
    }

    /// Runs a periodic job on one replica per `period`.
    ///
    /// This does not schedule the job: every replica calls it from its own timer with that period.
    /// It works like [`once`](Self::once), but the completion record expires 90% of a period after
    /// the job started. This tolerates timer jitter of 10% of the period, and keeps a newly started
    /// replica from repeating a recent run.
    ///
    /// On etcd, `period` must be at least 5 s.
    ///
    /// # Errors
    ///
    /// See [`once`](Self::once).
    ///
    /// # Cancel safety
    ///
    /// See [`once`](Self::once).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn report() -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(locker: quorumlock::Locker) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// let day = Duration::from_secs(86_400);
    /// let mut timer = tokio::time::interval(day);
    /// loop {
    ///     timer.tick().await;
    ///     locker.once_per("nightly report", day, async |_guard| report().await).await?;
    /// }
    /// # }
    /// ```
    pub async fn once_per<T, E, F>(
        &self,
        name: &str,
        period: Duration,
        body: F,
    ) -> Result<Once<T>, OnceError<T, E>>
    where
        F: AsyncFnOnce(&mut LockGuard) -> Result<T, E>,
    {
        self.once_as(name, Retention::Period(period), body).await
    }

    pub(super) async fn once_as<G: Guard, T, E>(
        &self,
        name: &str,
        retention: Retention,
        body: impl AsyncFnOnce(&mut G) -> Result<T, E>,
    ) -> Result<Once<T>, OnceError<T, E>> {
        self.backend
            .check_retention(retention)
            .map_err(|error| OnceError::Acquire(error.into()))?;
        let Some(mut guard) = self.acquire_unless_held(name).await.map_err(OnceError::Acquire)?
        else {
            return Ok(Once::Running);
        };
        let result = self.run_unless_completed(&mut guard, name, retention, body).await;
        match (result, guard.into().release().await) {
            (Ok(Once::Ran(value)), Err(error)) if error.is_lost() => {
                Err(OnceError::Release { value, error })
            }
            (result, _) => result,
        }
    }

    async fn acquire_unless_held<G: Guard>(&self, name: &str) -> Result<Option<G>, AcquireError> {
        let no_wait: LockOptions = LockOptions::new().wait_timeout(Duration::ZERO);
        let mut tried: Result<G, AcquireError> = self.acquire_as(name, &no_wait).await;
        // Check admission after the attempt, which may be the first request to reveal that a node
        // has lost its data.
        if tried.as_ref().is_err_and(AcquireError::is_retryable)
            && self.wait_for_admission().await?
        {
            tried = self.acquire_as(name, &no_wait).await;
        }
        match tried {
            Err(error) if error.is_retryable() && self.backend.can_split_votes() => {}
            Err(error) if error.is_contended() => return Ok(None),
            acquired => return acquired.map(Some),
        }
        if self.backend.holder(name).await.is_ok_and(|holder| holder.is_some()) {
            return Ok(None);
        }
        // Replicas that started together may have split the votes. Queueing breaks the tie.
        let options: LockOptions =
            LockOptions::new().wait_timeout(self.default_params()?.node_timeout);
        match self.acquire_as(name, &options).await {
            Err(error) if error.is_contended() => Ok(None),
            acquired => acquired.map(Some),
        }
    }

    /// Runs the job under a held lock, unless the completion record `key` exists.
    async fn run_unless_completed<G: Guard, T, E>(
        &self,
        guard: &mut G,
        key: &str,
        retention: Retention,
        body: impl AsyncFnOnce(&mut G) -> Result<T, E>,
    ) -> Result<Once<T>, OnceError<T, E>> {
        let lease = G::borrow(guard).lease();
        if lease.is_completed(key).await.map_err(OnceError::Acquire)? {
            return Ok(Once::AlreadyRan);
        }
        let began = self.clock.now();
        let ended = while_held(&lease, pin!(body(guard))).await;
        let value: T = ended.ok_or(OnceError::Lost)?.map_err(OnceError::Body)?;
        match lease.mark_completed(key, retention, self.clock.now().since(began)).await {
            Ok(()) => Ok(Once::Ran(value)),
            Err(nodes) => Err(OnceError::NotRemembered { value, nodes }),
        }
    }
}
