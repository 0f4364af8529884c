//! Locks that outlive their guards.
//!
//! A backend swaps a lock's owner in one atomic step, so the lock is never free in between:
//!
//! 1. [`LockGuard::detach`] ends the guard, and swaps its owner ID for that of a new ticket. No client
//!    may work under that ID, so mutual exclusion and quarantines do not depend on how long it lasts.
//! 2. [`Locker::resume`] swaps the ticket's ID for a new one. That is an ordinary grant with a new
//!    token, except that it never takes a free lock and needs the nodes that confirmed step 1.
//! 3. An attempt that fails swaps back, so that it can be repeated. A guard never does.

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use tokio::time::sleep;

use super::Locker;
use crate::{
    backend::interface::Grant,
    client::guard::{Guard, LockGuard, fenced_guard::FencedGuard},
    runtime::{Backoff, Moment, is_in_runtime},
    types::{
        AcquireError, DetachError, LockParams, OptionsError, OwnerId, ResumeError, Ticket,
        ticket::MAX_KEEP_FOR,
    },
};

const RETRY: Backoff =
    Backoff { first: Duration::from_millis(20), cap: Duration::from_millis(500) };

impl LockGuard {
    /// Ends this guard, but keeps the lock for `keep_for`, and returns the ticket that
    /// [resumes](Locker::resume) it in any process.
    ///
    /// A detached lock needs no renewal, survives [`shutdown`](Locker::shutdown) and the end of the
    /// process, and is not limited by `max_ttl`. It permits no work until it is resumed.
    /// **A server restart can end a ticket early**; [`Ticket`] lists the cases.
    ///
    /// If too few Redis nodes vote or reply in time, the call waits up to 2 s longer for them by default.
    ///
    /// # Errors
    ///
    /// Returns a [`DetachError`] if the lock was lost, too few nodes replied, the guard is a reader's, or
    /// `keep_for` is not between 1 ms and 30 days. The lock is then released.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases the lock in the background.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// use std::time::Duration;
    ///
    /// let guard = locker.acquire("export:42").await?;
    /// let text = guard.detach(Duration::from_secs(3600)).await?.to_string();
    ///
    /// // In a worker, later:
    /// let guard = locker.resume(&text.parse()?).await?;
    /// guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn detach(self, keep_for: Duration) -> Result<Ticket, DetachError> {
        check_keep_for(keep_for)?;
        if self.lease().is_reader() {
            return Err(OptionsError::ReaderNotDetachable.into());
        }
        if self.is_lost() {
            return Err(DetachError::Lost);
        }
        if !is_in_runtime() {
            return Err(DetachError::Unconfirmed(self.no_runtime()));
        }

        let lease = self.lease();
        lease.loss().end_guard();
        lease.detach(keep_for).await
    }
}

impl FencedGuard {
    /// Like [`LockGuard::detach`]. The guard that resumes the lock has a larger token.
    ///
    /// # Errors
    ///
    /// See [`LockGuard::detach`].
    ///
    /// # Cancel safety
    ///
    /// See [`LockGuard::detach`].
    pub async fn detach(self, keep_for: Duration) -> Result<Ticket, DetachError> {
        LockGuard::from(self).detach(keep_for).await
    }
}

impl Locker {
    /// Takes over a lock that was [detached](LockGuard::detach), ahead of any waiters.
    ///
    /// A ticket is resumed at most once, and only if no other client has held the lock since it was
    /// detached. The guard has this client's options and a new, larger token. To release a detached
    /// lock, resume and release it; to keep it for longer, resume and detach it again.
    ///
    /// The call retries until the client's [`wait_timeout`](crate::LockerBuilder::wait_timeout) while the
    /// servers are unavailable, or while another client holds the lock through the same ticket.
    /// It waits for that client because a failed attempt restores the detached lock.
    ///
    /// # Errors
    ///
    /// Returns [`ResumeError::Gone`] if the ticket has ended, and [`ResumeError::Foreign`] if it
    /// belongs to another deployment. After [`ResumeError::Acquire`], the ticket may still be valid.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future restores the detached lock in the background.
    pub async fn resume(&self, ticket: &Ticket) -> Result<FencedGuard, ResumeError> {
        let params = self.default_params().map_err(AcquireError::from)?;
        self.wait_for_startup().await?;

        let resume = self.resume_with_retries(ticket, &params, self.clock.now());
        let grant =
            self.background.until_closing(resume).boxed().await.ok_or(AcquireError::ShutDown)??;
        Ok(FencedGuard::new(grant, Arc::clone(&self.context)))
    }

    /// Exchanges the ticket for a grant of its lock. Retries outages and contention until the wait
    /// timeout, which counts from `called`. Each attempt uses a new owner ID.
    async fn resume_with_retries(
        &self,
        ticket: &Ticket,
        params: &LockParams,
        called: Moment,
    ) -> Result<Grant, ResumeError> {
        let mut attempts = 0_u32;
        loop {
            attempts = attempts.saturating_add(1);
            let owner = ticket.id.attempt(OwnerId::of_bits(self.random.bits()));
            // `left` is the ticket's remaining lifetime. If the attempt fails, the backend restores
            // the ticket for that long.
            let left_ms = ticket.expires_ms.saturating_sub(self.unix_ms(&ticket.name));
            let left = Duration::from_millis(left_ms).min(MAX_KEEP_FOR);
            let identity = self.identity();
            let error = match self.backend.resume(ticket, owner, identity, left, params).await {
                Err(ResumeError::Acquire(error)) => error,
                result => return result,
            };

            let waited = self.clock.now().since(called);
            if waited >= params.wait || !error.is_retryable() {
                let error = error
                    .waited(waited)
                    .held_because(|| "another client has presented the same ticket".to_owned());
                return Err(self.failed_to("resume", &ticket.name, error).into());
            }

            let delay = RETRY.random_delay(attempts, &self.random);
            sleep(delay.min(params.wait.saturating_sub(waited))).await;
            // An outage also requires the backend's own pause between retries.
            if !error.is_contended() {
                self.before_retry(called.plus(params.wait).since(self.clock.now())).await;
            }
        }
    }
}

fn check_keep_for(keep_for: Duration) -> Result<(), OptionsError> {
    let name = "keep_for";
    let least = Duration::from_millis(1);
    if keep_for < least {
        Err(OptionsError::TooShort { name, least })
    } else if keep_for > MAX_KEEP_FOR {
        Err(OptionsError::TooLong { name, max: MAX_KEEP_FOR })
    } else {
        Ok(())
    }
}
