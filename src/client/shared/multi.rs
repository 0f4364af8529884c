//! All-or-nothing acquisition of multiple locks.

use std::{
    borrow::Borrow,
    collections::BTreeSet,
    pin::{Pin, pin},
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::overdraft::Overdraft;
use crate::{
    backend::loss::LossSignal,
    client::{
        guard::{Guard, LockGuard, fenced_guard::FencedGuard},
        locker::{
            Locker,
            cancellation::{Ended, until_lost},
            run::run_result,
            run_error::RunError,
        },
    },
    types::{
        AcquireError, FailedAttempt, FencingToken, LockParams, ReleaseError, check_name,
        explanation::Cause,
        options::{Precedence, check_count},
    },
};

/// The maximum number of locks in one call.
const MAX_LOCKS: usize = 64;

/// A set of held locks. The set is lost as soon as any of its locks is lost.
///
/// Returned by [`Locker::acquire_all`], by [`Locker::permits`] and, as `AllGuard<FencedGuard>`, by
/// [`Locker::acquire_all_fenced`]. [`Locker::run_all`] lends one to its closure.
///
/// # Drop
///
/// Dropping the guard releases every lock in the background. See [`LockGuard`].
#[derive(Debug)]
#[must_use = "if unused the locks are released immediately"]
#[clippy::has_significant_drop]
pub struct AllGuard<G = LockGuard> {
    guards: Vec<G>,
    _overdraft: Overdraft,
}

impl<G: Borrow<LockGuard> + Into<LockGuard>> AllGuard<G> {
    /// Combines [provisional](Locker::provisional) locks for the caller.
    pub(super) fn hand_over(guards: Vec<G>, overdraft: Overdraft) -> Self {
        let all = Self { guards, _overdraft: overdraft };
        all.losses().for_each(LossSignal::hand_over);
        all
    }

    /// Returns the shortest [remaining validity](LockGuard::remaining) of the locks.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.guards.iter().map(|guard| guard.borrow().remaining()).min().unwrap_or_default()
    }

    /// Returns `true` if any of the locks is lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.remaining().is_zero()
    }

    /// Waits until any of the locks is [lost](LockGuard::lost).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn lost(&self) {
        let mut losses: FuturesUnordered<_> =
            self.guards.iter().map(|guard| guard.borrow().lost()).collect();
        losses.next().await;
    }

    /// Returns a token that is cancelled when this guard is released or dropped, or when any of the
    /// locks is lost. See [`LockGuard::cancellation_token`].
    #[must_use]
    pub fn cancellation_token(&self) -> CancellationToken {
        self.losses().for_each(LossSignal::add_worker);

        // The first call stores one token in every lock. Later calls get that token back from the first
        // lock, and drop their new one.
        let mut shared = CancellationToken::new();
        for loss in self.losses() {
            shared = loss.listeners().share(shared);
        }
        shared.child_token()
    }

    /// Runs `work` and returns its output, or cancels it if any of the locks is lost.
    ///
    /// See [`Locker::acquire_all`] for an example.
    ///
    /// # Errors
    ///
    /// Returns [`RunError::Lost`] unless all locks are still valid when `work` finishes.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels `work`. The locks stay held.
    pub async fn run<F: Future>(&self, work: F) -> Result<F::Output, RunError> {
        let _workers: Vec<_> = self.guards.iter().map(|guard| guard.borrow().worker()).collect();
        self.until_lost(pin!(work)).await.finished().ok_or(RunError::Lost)
    }

    fn until_lost<T>(
        &self,
        work: Pin<&mut impl Future<Output = T>>,
    ) -> impl Future<Output = Ended<T>> {
        Box::pin(async move {
            let locks: Vec<_> = self.losses().collect();
            until_lost(&locks, || self.is_lost(), self.lost(), work).await
        })
    }

    fn losses(&self) -> impl Iterator<Item = &LossSignal> {
        self.guards.iter().map(|guard| guard.borrow().loss())
    }

    /// Returns the individual guards, sorted by lock name.
    #[must_use]
    pub fn guards(&self) -> &[G] {
        &self.guards
    }

    /// Releases all locks concurrently and waits for confirmation.
    ///
    /// # Errors
    ///
    /// See [`LockGuard::release`]. If several releases fail, [`ReleaseError::Lost`] takes
    /// precedence.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the releases continue in the background.
    pub async fn release(self) -> Result<(), ReleaseError> {
        let releases = self.guards.into_iter().map(|guard| guard.into().release());
        let results = join_all(releases).boxed().await;

        let mut last_loss = None;
        let mut last_other_error = None;
        for result in results {
            match result {
                Ok(()) => {}
                Err(error) if error.is_lost() => last_loss = Some(error),
                Err(error) => last_other_error = Some(error),
            }
        }
        match last_loss.or(last_other_error) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

impl AllGuard<FencedGuard> {
    /// Returns the fencing token of the lock `name`, or `None` if it is not in this set.
    #[must_use]
    pub fn token(&self, name: &str) -> Option<FencingToken> {
        self.guards.iter().find(|guard| guard.resource() == name).map(FencedGuard::token)
    }
}

impl Locker {
    /// Acquires up to 64 locks, waiting until all are held.
    ///
    /// Locks are acquired in sorted order, so callers with overlapping sets cannot deadlock unless
    /// they already hold other locks. Duplicate names are ignored. The builder's
    /// [`wait_timeout`](crate::LockerBuilder::wait_timeout) applies to the whole call.
    ///
    /// Once it has the first lock, the call tries all others at once, so free locks take as long as
    /// two acquisitions. If one is held, it releases those after it, and waits for them in order. A
    /// lock that it held so briefly can still make another caller's [`try_run`](Self::try_run) skip.
    ///
    /// If the call loses one lock while it waits for another, it releases all of them and starts
    /// over within its wait timeout. Callers that already hold other locks can deadlock until that
    /// timeout, so request all locks in one call.
    ///
    /// If the call has waited while it held a lock, it extends that lock before it returns, so that
    /// the guard starts with the validity of a plain lock. This can take one more node timeout. If
    /// the extension fails, the guard has only the lock's remaining validity.
    ///
    /// # Errors
    ///
    /// Returns the error of the first lock that could not be acquired, and releases the others.
    /// Returns [`AcquireError::Options`] if there are no names or more than 64.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases any partial acquisition in the background.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// # async fn transfer() {}
    /// let both = locker.acquire_all(["account:9", "account:7"]).await?;
    /// both.run(transfer()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn acquire_all<N: AsRef<str>>(
        &self,
        names: impl IntoIterator<Item = N>,
    ) -> Result<AllGuard, AcquireError> {
        let names = Self::in_order(names)?;
        self.take_all(&names, None).boxed().await
    }

    /// Acquires multiple locks if all are free. Makes one attempt per lock, like
    /// [`try_acquire`](Self::try_acquire).
    ///
    /// # Errors
    ///
    /// See [`acquire_all`](Self::acquire_all).
    ///
    /// # Cancel safety
    ///
    /// See [`acquire_all`](Self::acquire_all).
    pub async fn try_acquire_all<N: AsRef<str>>(
        &self,
        names: impl IntoIterator<Item = N>,
    ) -> Result<AllGuard, AcquireError> {
        let names = Self::in_order(names)?;
        self.take_all(&names, Some(Duration::ZERO)).boxed().await
    }

    /// Acquires multiple locks, each with its own fencing token.
    ///
    /// Ordering, limits and the timeout are the same as for [`acquire_all`](Self::acquire_all).
    ///
    /// **Make the writes in one transaction**, which first checks each token in the order of
    /// [`guards`](AllGuard::guards). With separate writes, a holder that is paused in between leaves only
    /// some of them applied. A [`FencedScript`](crate::fenced::redis::FencedScript) checks a single fence,
    /// so on Redis, use one lock for all data that changes together.
    ///
    /// # Errors
    ///
    /// See [`acquire_all`](Self::acquire_all).
    ///
    /// # Cancel safety
    ///
    /// See [`acquire_all`](Self::acquire_all).
    pub async fn acquire_all_fenced<N: AsRef<str>>(
        &self,
        names: impl IntoIterator<Item = N>,
    ) -> Result<AllGuard<FencedGuard>, AcquireError> {
        let names = Self::in_order(names)?;
        self.take_all(&names, None).boxed().await
    }

    /// Acquires multiple locks like [`acquire_all_fenced`](Self::acquire_all_fenced), runs `body`
    /// under them like [`run`](Self::run), and releases them.
    ///
    /// `body` is cancelled if any of the locks is lost.
    ///
    /// # Errors
    ///
    /// See [`run`](Self::run). The errors of [`acquire_all`](Self::acquire_all) are wrapped in
    /// [`RunError::Acquire`].
    ///
    /// # Cancel safety
    ///
    /// See [`run`](Self::run).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> anyhow::Result<()> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// # async fn transfer(_: &[quorumlock::FencedGuard]) -> anyhow::Result<()> { Ok(()) }
    /// locker.run_all(["account:9", "account:7"], async |locks| transfer(locks.guards()).await).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run_all<N: AsRef<str>, T, E: From<RunError>>(
        &self,
        names: impl IntoIterator<Item = N>,
        body: impl AsyncFnOnce(&AllGuard<FencedGuard>) -> Result<T, E>,
    ) -> Result<T, E> {
        let all = self.acquire_all_fenced(names).await.map_err(RunError::Acquire)?;

        // Only a closure that finishes ends the loan. The `async` block defers its call until the
        // locks have been checked.
        all.losses().for_each(|loss| loss.set_lent(true));
        let ended = all.until_lost(pin!(async { body(&all).await })).await;
        if matches!(ended, Ended::Finished(_)) {
            all.losses().for_each(|loss| loss.set_lent(false));
        }

        let was_gone = if all.guards.iter().any(|guard| self.awaits_release(guard)) {
            all.release().await.is_err_and(|error| error.is_lost())
        } else {
            // Dropping the guard releases the locks.
            false
        };
        run_result(ended, was_gone)
    }

    /// Sorts, deduplicates and validates the names.
    fn in_order<N: AsRef<str>>(
        names: impl IntoIterator<Item = N>,
    ) -> Result<Vec<String>, AcquireError> {
        let mut sorted = BTreeSet::new();
        for name in names {
            check_name(name.as_ref())?;
            sorted.insert(name.as_ref().to_owned());
            // The remaining names might not fit in memory.
            check_count("the number of names so far", sorted.len(), MAX_LOCKS)?;
        }
        check_count("the number of names", sorted.len(), MAX_LOCKS)?;
        Ok(Vec::from_iter(sorted))
    }

    /// Acquires the locks in the order of `names`, and starts over if one is lost before all are
    /// held. `wait` is the total timeout; `None` uses the default.
    async fn take_all<G: Guard>(
        &self,
        names: &[String],
        wait: Option<Duration>,
    ) -> Result<AllGuard<G>, AcquireError> {
        let defaults = self.default_params()?;
        let wait = wait.unwrap_or(defaults.wait);
        // Checked first, so that the call does not wait for the earlier locks in vain.
        self.check_not_nested(names, &LockParams { wait, ..defaults }).await?;

        let locker = self.provisional();
        let began = Instant::now();
        let mut held = Vec::<G>::new();
        let mut overdraft = Overdraft::default();
        // The next lock to acquire is the first one that is not in `held`.
        while let Some(name) = names.get(held.len()) {
            let left = wait.saturating_sub(began.elapsed());

            // Only the first lock waits while the client has too many to renew. Partial sets could
            // otherwise use up that limit, and wait for each other.
            let params = LockParams { wait: left, ignores_load: !held.is_empty(), ..defaults };
            let next = locker.acquire_or_explain::<G>(name, &params).await;
            held.push(next.map_err(|error| error.waited(began.elapsed()))?);

            // After the first lock, try the others concurrently. A call that cannot wait must not, because
            // two callers with overlapping sets could then both be refused.
            let may_wait = began.elapsed() < wait;
            if held.len() == 1 && may_wait {
                let rest = names.get(1..).unwrap_or_default();
                held.extend(locker.take_free_prefix::<G>(rest, defaults).boxed().await);
            }

            if let [_, .., latest] = held.as_slice()
                && let Err(error) = overdraft.check(self, latest.borrow(), &defaults)
            {
                let name = latest.borrow().resource().to_owned();
                held.clear();
                if !self.has_headroom_within(&name, wait.saturating_sub(began.elapsed())).await {
                    return Err(error.waited(began.elapsed()));
                }
            }

            // Once the set is complete, extend the locks that have aged during the wait.
            if held.len() == names.len() {
                let all_but_newest = held.iter().rev().skip(1).map(G::borrow);
                join_all(all_but_newest.map(|guard| guard.refresh(&params))).await;
            }

            if let Some(lost) = held.iter().map(G::borrow).find(|guard| guard.is_lost()) {
                if left.is_zero() {
                    return Err(self.expired(lost, &params, began.elapsed()));
                }
                tracing::debug!(lock = lost.resource(), "reacquiring a set of locks after a loss");
                // Release all locks, and start over from the first name. Reacquiring only the lost
                // lock would violate the lock order, and could deadlock.
                held.clear();
            }
        }
        Ok(AllGuard::hand_over(held, overdraft))
    }

    /// Tries the locks concurrently, and keeps those before the first failure. The later ones are
    /// released, so that the caller never waits for a lock while it holds a later one.
    async fn take_free_prefix<G: Guard>(&self, names: &[String], defaults: LockParams) -> Vec<G> {
        // Each attempt takes a share of a budget for all calls, so that they do not delay other locks.
        let mut shares = Vec::new();
        while shares.len() < names.len() {
            let Ok(share) = self.set_tries.try_acquire() else { break };
            shares.push(share);
        }
        // A single lock is no quicker to try than to wait for.
        if shares.len() < 2 {
            return Vec::new();
        }

        let params = LockParams {
            wait: Duration::ZERO,
            ignores_load: true,
            precedence: Precedence::Step,
            ..defaults
        };
        let mut attempts = Vec::new();
        for name in names.iter().take(shares.len()) {
            attempts.push(self.acquire_with_params::<G>(name, &params));
        }
        let results = join_all(attempts).await;

        // Keep each guard until the first failure, and release the others.
        let mut prefix = Vec::new();
        let mut releases = Vec::new();
        let mut has_failed = false;
        for result in results {
            match result {
                Ok(guard) if has_failed => releases.push(guard.into().release()),
                Ok(guard) => prefix.push(guard),
                Err(_) => has_failed = true,
            }
        }
        join_all(releases).await;
        prefix
    }

    /// The error for a recipe that lost one lock while it waited for another.
    pub(in crate::client) fn expired(
        &self,
        lost: &LockGuard,
        params: &LockParams,
        elapsed: Duration,
    ) -> AcquireError {
        let quorum = self.backend.quorum_size();
        let held_for = self.clock.now().since(lost.loss().granted_at());
        let mut nodes = lost.nodes();
        let reached = params.max_hold.filter(|max_hold| held_for >= *max_hold);
        nodes.explanation.cause = reached.map_or(Cause::Unknown, Cause::MaxHold);

        let attempt = FailedAttempt { quorum, nodes, attempts: 1, waited: elapsed };
        let ttl = params.ttl;
        let drift = params.drift.over(ttl);
        AcquireError::ValidityUsedUp { ttl, elapsed, drift, attempt }
            .context("acquire", lost.resource())
    }
}
