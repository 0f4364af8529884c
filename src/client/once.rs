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

/// What came of work that is to be done once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Once<T> {
    /// It was done now, and this is what it returned.
    Ran(T),
    /// It had been done before.
    AlreadyRan,
    /// Somebody is at it. Should that fail, the next call does it.
    Running,
}

/// Why work that is to be done once was not done, or may be done again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OnceError<T, E> {
    /// Whether it was done is not known, since too few nodes answered, or the call cannot work as made. The body never
    /// ran.
    #[error("not begun: {0}")]
    Acquire(#[source] AcquireError),
    /// The lock was lost while the body ran, and the body was dropped. The next call does the work.
    #[error("the lock was lost, and the work under it was stopped")]
    Lost,
    /// The body failed. The next call does the work.
    #[error("the work failed: {0}")]
    Body(E),
    /// The body ran to its end, but fewer than a quorum of the nodes remember that: it may be done again.
    #[error("the work was done, but may be done again: {}", remembered(.nodes))]
    NotRemembered {
        /// What the body returned.
        value: T,
        /// What each node said.
        nodes: NodeReports,
    },
    /// The body ran to its end, but the lock was lost by then: another may have done the same.
    #[error("the work was done, but another may have done it, too: {error}")]
    Release {
        /// What the body returned.
        value: T,
        /// What the release said.
        #[source]
        error: ReleaseError,
    },
}

impl Locker {
    /// Does work once: not again for `remember` after it was done, whichever replica calls.
    ///
    /// Does not wait for another that is at it. Work that fails, panics or loses its lock is not remembered, and the next
    /// call does it. What is remembered outlives restarts of programs, and of nodes as long as one that knows it is left.
    ///
    /// If a quarantine prevents a quorum, it first waits as [`wait_until_ready`](Self::wait_until_ready) does.
    ///
    /// # Errors
    ///
    /// [`OnceError`], with what the body returned if it ran to its end.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future drops the body and releases in the background.
    ///
    /// # Examples
    ///
    /// For work of a calendar day, the date belongs into the name, and is remembered for longer than clocks differ.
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
    ///     Once::AlreadyRan | Once::Running => println!("another replica does it"),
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

    /// Does work once in each `period`, when all replicas call this from a timer of that period.
    ///
    /// As [`once`](Self::once), remembered for nine tenths of the period from the beginning of the work. So the timers of
    /// the replicas may differ by a tenth of the period, and a replica that starts does not repeat what was just done.
    ///
    /// # Errors
    ///
    /// As for [`once`](Self::once).
    ///
    /// # Cancel safety
    ///
    /// As for [`once`](Self::once).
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
        // After the attempt, which may be the first request to reveal that a node has lost its data.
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
