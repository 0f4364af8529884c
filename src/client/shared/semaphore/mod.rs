//! A distributed counting semaphore.
//!
//! Each permit is an ordinary lock, so mutual exclusion bounds the number of holders.

mod search;
mod dispatcher;
mod several;

use std::time::Duration;

use futures::FutureExt;
use tokio::time::sleep;

use self::dispatcher::Dispatcher;
use crate::client::guard::spans::IfHeld;
use crate::{
    backend::interface::Grant,
    client::{guard::LockGuard, locker::Locker, slots::Slots},
    types::AcquireError,
};

impl Locker {
    /// Acquires a permit from a distributed semaphore, waiting until one is available.
    ///
    /// At most `permits` callers hold a permit at a time, across all processes. The waiters of one
    /// client are served in arrival order; the order between clients or
    /// [identities](Self::with_identity) is approximate. The call times out after
    /// the client's [`wait_timeout`](crate::LockerBuilder::wait_timeout).
    ///
    /// The permits are ordinary locks named `<name>#1`, `<name>#2` and so on.
    /// [`LockGuard::resource`] returns a permit's name, which [`holder`](Self::holder) accepts.
    ///
    /// All callers should pass the same `permits`. If they differ, the largest value is the
    /// effective limit: a caller that passes 3 competes for the first three permits only. A reduced
    /// limit therefore takes effect once every caller uses it.
    ///
    /// A client's waiters are only ordered if they use the same count, TTL, renewal and hold limit.
    ///
    /// A crashed holder's permit becomes free after the TTL. A paused holder's permit also expires,
    /// so concurrency can exceed the limit when that holder resumes.
    ///
    /// A paused waiter blocks a permit for about 2 s on Redis and 4 s elsewhere, whatever its TTL.
    /// On Redis and etcd, it waits with a brief TTL and extends that before it returns the guard,
    /// which adds a round trip or two to a hand-off. A pause during that extension blocks one
    /// permit per waiter for the full TTL. If the extension fails, the caller waits again with its
    /// full TTL.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::Options`] unless `permits` is between 1 and 512. See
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
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// # async fn send_mail() {}
    /// let permit = locker.permit("send mail", 5).await?; // at most five holders across all processes
    /// permit.run(send_mail()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn permit(&self, name: &str, permits: usize) -> Result<LockGuard, AcquireError> {
        let params = self.default_params()?;
        let slots = Slots::new(name, permits, self.identity(), params)?;
        self.take_permit(&slots, params.wait).boxed().await
    }

    /// Acquires a semaphore [`permit`](Self::permit) if one is available, without waiting.
    ///
    /// Tries a random permit first. If that is held, reads all permits and tries those that appear
    /// free. A client's concurrent calls share these reads.
    ///
    /// # Errors
    ///
    /// See [`try_acquire`](Self::try_acquire).
    ///
    /// # Cancel safety
    ///
    /// See [`permit`](Self::permit).
    pub async fn try_permit(&self, name: &str, permits: usize) -> Result<LockGuard, AcquireError> {
        let slots = Slots::new(name, permits, self.identity(), self.default_params()?)?;
        self.take_permit(&slots, Duration::ZERO).boxed().await
    }

    async fn take_permit(&self, slots: &Slots, wait: Duration) -> Result<LockGuard, AcquireError> {
        let locker = self.acquiring("a permit of", &slots.name);
        locker.take_slot(slots, wait).await.map_err(|error| explain(error, slots.all().count()))
    }

    pub(super) async fn take_slot(
        &self,
        slots: &Slots,
        wait: Duration,
    ) -> Result<LockGuard, AcquireError> {
        let if_held = if wait.is_zero() { IfHeld::Skip } else { IfHeld::Wait };
        self.guarded(&slots.name, if_held, Box::pin(self.wait_for_slot(slots, wait))).await
    }

    /// Joins the client's local queue for the semaphore, and waits for a slot, which is the lock
    /// behind one permit. The first caller spawns the dispatcher, a task that acquires slots for
    /// the whole queue.
    async fn wait_for_slot(&self, slots: &Slots, wait: Duration) -> Result<Grant, AcquireError> {
        let called = self.clock.now();

        loop {
            let left = wait.saturating_sub(self.clock.now().since(called));
            let may_wait = !left.is_zero();
            let (entry, mut granted, is_first) = self.semaphores.enter(slots, may_wait);
            if is_first {
                drop(self.background.spawn(Dispatcher::new(self.clone(), slots.clone()).run()));
            }

            let received = tokio::select! {
                biased;
                result = &mut granted => result,
                () = sleep(left) => {
                    // The wait has timed out. The dispatcher searches for a free slot once more,
                    // and then sends this caller a grant or a refusal.
                    entry.stop_waiting();
                    granted.await
                }
            };
            // The channel closes without a result if the client has stopped.
            let Ok(result) = received else {
                return Err(self.backend.closed().unwrap_or(self.background.stop_reason()));
            };

            match result {
                // The grant expired before this task was polled, so queue again.
                Ok(grant) if grant.lease.remaining().is_zero() => {}
                Ok(grant) => return Ok(grant),
                Err(error) => return Err(error.waited(self.clock.now().since(called))),
            }
        }
    }
}

fn explain(error: AcquireError, permits: usize) -> AcquireError {
    error.shared().held_because(|| match permits {
        1 => "its only permit is held or being acquired".to_owned(),
        _ => format!("all {permits} permits are held or being acquired"),
    })
}
