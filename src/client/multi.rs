//! Several locks at once: all, or none.

use std::{borrow::Borrow, time::Duration};

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::time::Instant;

use super::{fenced_guard::FencedGuard, guard::LockGuard, locker::Locker};
use crate::types::{
    error::{AcquireError, FailedAttempt, ReleaseError},
    fencing_token::FencingToken,
    options::{LockOptions, OptionsError},
    resource::check_name,
};

/// How many names, or places, one call may have.
const MAX_LOCKS: usize = 64;

pub(crate) fn check_count(name: &'static str, count: usize) -> Result<(), OptionsError> {
    match count {
        0 => Err(OptionsError::Zero { name }),
        1..=MAX_LOCKS => Ok(()),
        _ => Err(OptionsError::TooMany { name, count, max: MAX_LOCKS }),
    }
}

/// Several held locks, which are lost as soon as one of them is.
///
/// From [`Locker::acquire_all`]. With fencing tokens it is an `AllGuard<FencedGuard>`.
///
/// # Drop
///
/// As for [`LockGuard`], for each of them.
#[derive(Debug)]
#[must_use = "if unused the locks are released immediately"]
#[clippy::has_significant_drop]
pub struct AllGuard<G = LockGuard> {
    guards: Vec<G>,
}

impl<G: Borrow<LockGuard> + Into<LockGuard>> AllGuard<G> {
    /// How long all locks may still be relied on, from now: the smallest [`LockGuard::remaining`].
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.guards.iter().map(|guard| guard.borrow().remaining()).min().unwrap_or_default()
    }

    /// Whether one of the locks is lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.remaining().is_zero()
    }

    /// Resolves when the first of the locks is lost, as [`LockGuard::lost`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn lost(&self) {
        let mut losses: FuturesUnordered<_> =
            self.guards.iter().map(|guard| guard.borrow().lost()).collect();
        losses.next().await;
    }

    /// Each lock by itself, in the order of their names.
    #[must_use]
    pub fn guards(&self) -> &[G] {
        &self.guards
    }

    /// Releases all locks at the same time, as [`LockGuard::release`].
    ///
    /// # Errors
    ///
    /// As for [`LockGuard::release`]. If several releases failed, one that says that its lock was lost.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the releases go on in the background.
    pub async fn release(self) -> Result<(), ReleaseError> {
        let releases = self.guards.into_iter().map(|guard| guard.into().release());
        let errors = join_all(releases).await.into_iter().filter_map(Result::err);
        errors.max_by_key(ReleaseError::is_lost).map_or(Ok(()), Err)
    }
}

impl AllGuard<FencedGuard> {
    /// The fencing token of that lock; `None` if it is not one of these.
    #[must_use]
    pub fn token(&self, name: &str) -> Option<FencingToken> {
        self.guards.iter().find(|guard| guard.resource() == name).map(FencedGuard::token)
    }
}

impl Locker {
    /// Acquires several locks, waiting until it has them all.
    ///
    /// It takes one after another in the order of their names. So callers that want some of the same locks never wait
    /// for each other in a circle, as long as they hold no other locks. A name that is given twice counts once. There may
    /// be 64. Gives up after the builder's [`wait`](crate::LockerBuilder::wait), 30 s by default for all together.
    ///
    /// It takes one round trip per name, even if all locks are free.
    ///
    /// # Errors
    ///
    /// [`AcquireError`], of the lock that was not acquired. On any error nothing is held.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases, in the background, whatever it had set.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = quorumlock::sim::SimCluster::new(3);
    /// # let locker = quorumlock::Locker::builder().sim(&cluster).new_fleet().connect().await?;
    /// # async fn transfer() {}
    /// let both = locker.acquire_all(["account:9", "account:7"]).await?;
    /// tokio::select! {
    ///     () = transfer() => both.release().await?,
    ///     () = both.lost() => println!("stopped: another may have one of the accounts by now"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn acquire_all<N: AsRef<str>>(
        &self,
        names: impl IntoIterator<Item = N>,
    ) -> Result<AllGuard, AcquireError> {
        let names = Self::in_order(names)?;
        self.take_all(&names, None, |name, options| self.acquire_with(name, options)).await
    }

    /// Acquires several locks if all are free. Asks for each once, as [`try_acquire`](Self::try_acquire).
    ///
    /// # Errors
    ///
    /// As for [`acquire_all`](Self::acquire_all).
    ///
    /// # Cancel safety
    ///
    /// As for [`acquire_all`](Self::acquire_all).
    pub async fn try_acquire_all<N: AsRef<str>>(
        &self,
        names: impl IntoIterator<Item = N>,
    ) -> Result<AllGuard, AcquireError> {
        let (names, at_once) = (Self::in_order(names)?, Some(Duration::ZERO));
        self.take_all(&names, at_once, |name, options| self.acquire_with(name, options)).await
    }

    /// Acquires several locks with a fencing token for each, waiting until it has them all.
    ///
    /// As [`acquire_all`](Self::acquire_all).
    ///
    /// # Errors
    ///
    /// As for [`acquire_all`](Self::acquire_all).
    ///
    /// # Cancel safety
    ///
    /// As for [`acquire_all`](Self::acquire_all).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = quorumlock::sim::SimCluster::new(3);
    /// # let locker = quorumlock::Locker::builder().sim(&cluster).new_fleet().connect().await?;
    /// use quorumlock::fenced::memory::Resources;
    ///
    /// let balances = Resources::<i64>::new();
    /// let both = locker.acquire_all_fenced(["account:7", "account:9"]).await?;
    /// for (guard, change) in both.guards().iter().zip([-100, 100]) {
    ///     balances.write(guard.resource(), guard.token(), |balance| *balance += change)?;
    /// }
    /// both.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn acquire_all_fenced<N: AsRef<str>>(
        &self,
        names: impl IntoIterator<Item = N>,
    ) -> Result<AllGuard<FencedGuard>, AcquireError> {
        let names = Self::in_order(names)?;
        self.take_all(&names, None, |name, options| self.acquire_fenced_with(name, options)).await
    }

    /// The checked names, in the order in which every caller takes them.
    fn in_order<N: AsRef<str>>(
        names: impl IntoIterator<Item = N>,
    ) -> Result<Vec<String>, AcquireError> {
        let mut names: Vec<_> = names.into_iter().map(|name| name.as_ref().to_owned()).collect();
        names.sort_unstable();
        names.dedup();
        check_count("the number of names", names.len())?;
        names.iter().try_for_each(|name| check_name(name))?;
        Ok(names)
    }

    /// Takes the locks one after another. `wait` is for all together; `None` for the builder's.
    async fn take_all<'a, G, F>(
        &self,
        names: &'a [String],
        wait: Option<Duration>,
        acquire: impl Fn(&'a str, LockOptions) -> F,
    ) -> Result<AllGuard<G>, AcquireError>
    where
        G: Borrow<LockGuard> + Into<LockGuard>,
        F: Future<Output = Result<G, AcquireError>>,
    {
        let (began, mut all) = (Instant::now(), AllGuard { guards: Vec::new() });
        while let Some(name) = names.get(all.guards.len()) {
            let params = self.default_params()?;
            let left = wait.unwrap_or(params.wait).saturating_sub(began.elapsed());
            let next = acquire(name, LockOptions::new().wait_timeout(left)).await;
            all.guards.push(next.map_err(|mut error| {
                if let Some(attempt) = error.attempt_mut() {
                    attempt.waited = began.elapsed();
                }
                error
            })?);
            // One of the first may have been lost while the last was waited for.
            let Some(lost) = all.guards.iter().map(G::borrow).find(|guard| guard.is_lost()) else {
                continue;
            };
            if left.is_zero() {
                let (nodes, elapsed) = (lost.nodes(), began.elapsed());
                let attempt = FailedAttempt {
                    quorum: self.backend.quorum_size(),
                    nodes,
                    attempts: 1,
                    waited: elapsed,
                };
                let (ttl, drift) = (params.ttl, params.drift.over(params.ttl));
                return Err(AcquireError::ValidityUsedUp { ttl, elapsed, drift, attempt });
            }
            // All again: to take only that one would break the order.
            all.guards.clear();
        }
        Ok(all)
    }
}
