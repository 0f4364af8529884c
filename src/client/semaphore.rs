//! A distributed counting semaphore.
//!
//! Each permit is an ordinary lock, so mutual exclusion bounds the number of holders.

use futures::future::{join_all, select_ok};

use super::{guard::LockGuard, locker::Locker, multi::check_count};
use crate::types::{error::AcquireError, options::LockOptions, resource::check_name};

/// Returns the lock name of a permit slot. Slots start at 1.
fn lock_of(name: &str, slot: usize) -> String {
    format!("{name}#{slot}")
}

impl Locker {
    /// Acquires a permit from a distributed semaphore, waiting until one is available.
    ///
    /// At most `permits` callers hold a permit at a time, across all processes. Waiters queue for
    /// every permit, take the first that becomes free, and are served in arrival order. The call
    /// times out after the builder's [`wait`](crate::LockerBuilder::wait), 30 s by default.
    ///
    /// The permits are ordinary locks named `<name>#1`, `<name>#2` and so on.
    /// [`LockGuard::resource`] returns that name, and [`holder`](Self::holder) accepts it.
    ///
    /// All callers should pass the same `permits`. If they differ, the largest value is the
    /// effective limit: a caller that passes 3 competes for the first three permits only. A reduced
    /// limit therefore takes effect once every caller uses it.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::Options`] unless `permits` is between 1 and 64. See
    /// [`acquire`](Self::acquire) for the other errors.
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
    /// # let cluster = quorumlock::sim::SimCluster::new(3);
    /// # let locker = quorumlock::Locker::builder().sim(&cluster).new_fleet().connect().await?;
    /// # async fn send_mail() {}
    /// let permit = locker.permit("send mail", 5).await?; // at most five holders across all processes
    /// send_mail().await;
    /// permit.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn permit(&self, name: &str, permits: usize) -> Result<LockGuard, AcquireError> {
        let params = self.default_params()?;
        let called = self.clock.now();
        match self.try_permit(name, permits).await {
            Err(error) if error.is_retryable() && !params.wait.is_zero() => {}
            done => return done,
        }
        let left = params.wait.saturating_sub(self.clock.now().since(called));
        let options = LockOptions::new().wait_timeout(left);
        let locks: Vec<_> = (1..=permits).map(|slot| lock_of(name, slot)).collect();
        let waiting = locks.iter().map(|lock| Box::pin(self.acquire_with(lock, options)));
        // Dropping the other futures releases any permits they acquired.
        select_ok(waiting).await.map(|(guard, _others)| guard)
    }

    /// Acquires a semaphore [`permit`](Self::permit) if one is available, without waiting.
    ///
    /// Tries a random permit first. If that is held, reads all holders and tries the permits that
    /// appear free.
    ///
    /// # Errors
    ///
    /// See [`try_acquire`](Self::try_acquire).
    ///
    /// # Cancel safety
    ///
    /// See [`permit`](Self::permit).
    pub async fn try_permit(&self, name: &str, permits: usize) -> Result<LockGuard, AcquireError> {
        check_count("the number of permits", permits)?;
        check_name(name)?;
        // If the longest name is valid, all are.
        check_name(&lock_of(name, permits))?;
        // A random first slot reduces collisions between concurrent callers.
        let randomness = usize::try_from(self.random.percent()).unwrap_or_default();
        let first = randomness.checked_rem(permits).unwrap_or_default().saturating_add(1);
        let mut refused = match self.try_acquire(&lock_of(name, first)).await {
            Err(error) if error.is_contended() => error,
            done => return done,
        };
        let in_turn = (first..=permits).chain(1..first);
        let locks: Vec<_> = in_turn.map(|slot| lock_of(name, slot)).collect();
        let holders = join_all(locks.iter().map(|lock| self.holder(lock))).await;
        for (lock, _) in locks.iter().zip(holders).filter(|(_, holder)| *holder == Ok(None)) {
            refused = match self.try_acquire(lock).await {
                Err(error) if error.is_contended() => error,
                done => return done,
            };
        }
        Err(refused)
    }
}
