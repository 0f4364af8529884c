//! Work that is done once, whichever replica starts it.
//!
//! That a name's work was done is a key of its own on each node, with a ttl. It is written before the lock is released,
//! and read after the lock was granted. So the next holder finds it on one node at least, and no clocks are compared.

use std::{pin::pin, time::Duration};

use futures::future::join_all;
use tokio::{sync::oneshot, time::timeout};

use super::{guard::LockGuard, locker::Redlock, with_lock::while_held};
use crate::{
    backend::redis::{
        protocol::Operation,
        quorum::{Quorum, round::Round, tally::Tally},
    },
    types::{
        error::{AcquireError, ReleaseError},
        node::{Answer, NodeFailure},
        options::{LockOptions, OptionsError, millis},
        report::{NodeOutcome, NodeReports, remembered},
        resource::Key,
    },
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

/// The longest time for which anything is remembered. Servers refuse a ttl that goes beyond their calendar.
const MAX_RETENTION: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

impl Redlock {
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
    /// # let redlock = quorumlock::Redlock::builder().sim(&cluster).new_fleet().connect().await?;
    /// # async fn close_the_books(_date: &str) -> Result<u32, std::io::Error> { Ok(7) }
    /// use quorumlock::Once;
    /// use std::time::Duration;
    ///
    /// let (date, two_days) = ("2026-12-20", Duration::from_secs(2 * 86_400));
    /// let name = format!("books of {date}");
    /// match redlock.once(&name, two_days, async |_guard| close_the_books(date).await).await? {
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
        self.run_once(name, Remember::after(remember), body).await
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
    /// # async fn example(redlock: quorumlock::Redlock) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// let day = Duration::from_secs(86_400);
    /// let mut timer = tokio::time::interval(day);
    /// loop {
    ///     timer.tick().await;
    ///     redlock.once_per("nightly report", day, async |_guard| report().await).await?;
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
        self.run_once(name, Remember::in_each(period), body).await
    }

    async fn run_once<T, E, F>(
        &self,
        name: &str,
        remember: Remember,
        body: F,
    ) -> Result<Once<T>, OnceError<T, E>>
    where
        F: AsyncFnOnce(&mut LockGuard) -> Result<T, E>,
    {
        remember.check().map_err(|error| OnceError::Acquire(error.into()))?;
        let Some(mut guard) = self.take(name).await.map_err(OnceError::Acquire)? else {
            return Ok(Once::Running);
        };
        let result = self.run_under(&mut guard, remember, body).await;
        match (result, guard.release().await) {
            (Ok(Once::Ran(value)), Err(error)) if error.is_lost() => {
                Err(OnceError::Release { value, error })
            }
            (result, _) => result,
        }
    }

    /// The lock; `None` if somebody has it.
    async fn take(&self, name: &str) -> Result<Option<LockGuard>, AcquireError> {
        let mut tried: Result<LockGuard, AcquireError> = self.try_acquire(name).await;
        // After the attempt, which may be the first request to reveal that a node has lost its data.
        if tried.as_ref().is_err_and(AcquireError::is_retryable)
            && self.wait_for_admission().await?
        {
            tried = self.try_acquire(name).await;
        }
        match tried {
            Err(error) if error.is_retryable() => {}
            acquired => return acquired.map(Some),
        }
        if self.holder(name).await.is_ok_and(|holder| holder.is_some()) {
            return Ok(None);
        }
        // Replicas that began together have split the votes. In the queues the first of them gets all.
        let (_, _, params) = self.look_at(name)?;
        let options = LockOptions::new().wait_timeout(params.node_timeout);
        match self.acquire_with(name, options).await {
            Err(error) if error.is_contended() => Ok(None),
            acquired => acquired.map(Some),
        }
    }

    async fn run_under<T, E, F>(
        &self,
        guard: &mut LockGuard,
        remember: Remember,
        body: F,
    ) -> Result<Once<T>, OnceError<T, E>>
    where
        F: AsyncFnOnce(&mut LockGuard) -> Result<T, E>,
    {
        let (quorum, resource, params) =
            self.look_at(guard.resource()).map_err(OnceError::Acquire)?;
        let keys = quorum.registry.keys();
        let key = resource.done_key(keys.prefix.as_str());
        let memory = Memory { quorum, key, timeout: params.node_timeout };
        let who = format!("{}{}", guard.owner_id(), keys.called.as_str());
        if memory.knows_it().await.map_err(OnceError::Acquire)? {
            return Ok(Once::AlreadyRan);
        }
        let (lease, began) = (guard.lease(), quorum.clock.now());
        let ended = while_held(&lease, pin!(body(guard))).await;
        let value = ended.ok_or(OnceError::Lost)?.map_err(OnceError::Body)?;
        let Some(left) = remember.left(quorum.clock.now().since(began)) else {
            return Ok(Once::Ran(value));
        };
        let nodes = memory.write(&who, left).await;
        if nodes.done() < quorum.size() {
            return Err(OnceError::NotRemembered { value, nodes });
        }
        Ok(Once::Ran(value))
    }
}

/// For how long work is remembered.
#[derive(Clone, Copy)]
pub(crate) struct Remember {
    span: Duration,
    /// Whether the time that the work takes is a part of it.
    pub(crate) since_beginning: bool,
    /// What the caller calls it.
    option: &'static str,
}

impl Remember {
    /// For so long after the work.
    pub(crate) fn after(span: Duration) -> Self {
        Self { span, since_beginning: false, option: "remember" }
    }

    /// For nine tenths of the period, from the beginning of the work.
    pub(crate) fn in_each(period: Duration) -> Self {
        let span = period.saturating_sub(period.checked_div(10).unwrap_or_default());
        Self { span, since_beginning: true, option: "period" }
    }

    pub(crate) fn check(self) -> Result<(), OptionsError> {
        self.left(Duration::ZERO).map(drop).ok_or(OptionsError::Zero { name: self.option })
    }

    /// What is left of it after work that took so long, if that is anything.
    pub(crate) fn left(self, took: Duration) -> Option<Duration> {
        let took = if self.since_beginning { took } else { Duration::ZERO };
        let left = self.span.min(MAX_RETENTION).saturating_sub(took);
        (left >= Duration::from_millis(1)).then_some(left)
    }
}

/// What the nodes know of a name's work. To be asked under the lock only.
struct Memory<'a> {
    quorum: &'a Quorum,
    key: Key,
    timeout: Duration,
}

impl Memory<'_> {
    /// Whether any node remembers the work. If so, the nodes that have forgotten it learn it again.
    async fn knows_it(&self) -> Result<bool, AcquireError> {
        let started = self.quorum.clock.now();
        let drivers = &self.quorum.drivers;
        let response = self.all(drivers.iter().map(|driver| driver.holder(self.key.clone()))).await;
        if let Some((who, left)) = response.iter().flatten().flatten().max_by_key(|(_, left)| *left)
        {
            // Sent before the lock's release. Nobody waits for it.
            drop(self.remember(who, *left, |index| response.get(index) == Some(&Some(None))));
            return Ok(true);
        }
        if response.iter().flatten().count() >= self.quorum.size() {
            return Ok(false);
        }
        let unresponsive = NodeOutcome::Failed(NodeFailure::Timeout { after: self.timeout });
        let missing = NodeOutcome::Answered(Answer::Missing);
        let outcomes = response
            .iter()
            .map(|response| if response.is_some() { &missing } else { &unresponsive });
        Err(AcquireError::NoQuorum(self.quorum.attempt(outcomes, started)))
    }

    /// Has all nodes remember who did the work.
    async fn write(&self, who: &str, left: Duration) -> NodeReports {
        let mut round = self.remember(who, left, |_| true);
        let responses = |outcomes: &[NodeOutcome]| Tally::of(outcomes).is_complete().then_some(());
        round.decided(self.timeout, responses).await;
        self.quorum.reports(round.outcomes())
    }

    /// Asks the nodes of these places.
    fn remember(&self, who: &str, left: Duration, indices: impl Fn(usize) -> bool) -> Round {
        let send = |index| {
            if indices(index) { NodeOutcome::Pending } else { NodeOutcome::Answered(Answer::Done) }
        };
        let known = (0..self.quorum.drivers.len()).map(send).collect();
        Round::start(known, |reply_to| {
            if let Some(driver) = self.quorum.drivers.get(reply_to.index) {
                let (key, text, ttl_ms) = (self.key.clone(), who.to_owned(), millis(left));
                driver.request(Operation::Remember { key, text, ttl_ms }, self.timeout, reply_to);
            }
        })
    }

    /// All answers of the nodes; `None` for one that gave none in time.
    async fn all<A>(
        &self,
        requested: impl Iterator<Item = oneshot::Receiver<A>>,
    ) -> Vec<Option<A>> {
        let answers = join_all(requested.map(|requested| timeout(self.timeout, requested))).await;
        answers.into_iter().map(|answer| answer.ok().and_then(Result::ok)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_in_each_period_is_remembered_from_its_beginning() {
        let [second, hour, rest] = [1, 3_600, 3_599].map(Duration::from_secs);
        let once = Remember { span: hour, since_beginning: false, option: "remember" };
        let per = Remember { since_beginning: true, ..once };
        assert_eq!([once.left(second), per.left(second)], [Some(hour), Some(rest)]);
        assert_eq!([once.left(hour), per.left(hour)], [Some(hour), None]);
        assert!(once.check().is_ok());
        assert!(Remember { span: Duration::from_micros(999), ..once }.check().is_err());
        assert_eq!(Remember { span: Duration::MAX, ..once }.left(hour), Some(MAX_RETENTION));
    }
}
