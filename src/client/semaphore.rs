//! A number of places instead of one.
//!
//! Each place is a lock like any other. So there are never more holders than places.

use futures::future::{join_all, select_ok};

use super::{guard::LockGuard, locker::Locker, multi::check_count};
use crate::types::{error::AcquireError, options::LockOptions, resource::check_name};

/// The lock that is this place, from 1 on.
fn lock_of(name: &str, slot: usize) -> String {
    format!("{name}#{slot}")
}

impl Locker {
    /// Acquires one of `places`, waiting until one is free: so many processes or tasks are in at a time.
    ///
    /// A waiter stands in the queue of each place, and takes the first that becomes free. Waiters of all processes get in
    /// first come, first served. There may be 64 places. Gives up after the builder's
    /// [`wait`](crate::LockerBuilder::wait), 30 s by default.
    ///
    /// The places are the locks `<name>#1`, `<name>#2` and so on. [`LockGuard::resource`] says which one it is, and
    /// [`holder`](Self::holder) who has it.
    ///
    /// All callers should say the same number. Where others say 5, a caller that says 3 uses the first 3 of their places.
    /// So there are never more holders than the largest number, and a smaller one takes effect when all say it.
    ///
    /// # Errors
    ///
    /// As for [`acquire`](Self::acquire).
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
    /// # async fn send_mail() {}
    /// let permit = locker.permit("send mail", 5).await?; // one of five, among all processes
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
        // The others are dropped, which gives back what they may get.
        select_ok(waiting).await.map(|(guard, _others)| guard)
    }

    /// Acquires one of `places` if one is free.
    ///
    /// As [`permit`](Self::permit), without waiting. Asks one place, then looks at all and asks those that seem free.
    ///
    /// # Errors
    ///
    /// As for [`try_acquire`](Self::try_acquire).
    ///
    /// # Cancel safety
    ///
    /// As for [`permit`](Self::permit).
    pub async fn try_permit(&self, name: &str, permits: usize) -> Result<LockGuard, AcquireError> {
        check_count("the number of places", permits)?;
        check_name(name)?;
        // The longest of the names. If it can be one, all can.
        check_name(&lock_of(name, permits))?;
        // Callers that come together seldom begin with the same place.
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
