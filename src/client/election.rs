//! Leader election.

use std::{borrow::Borrow, ops::ControlFlow, pin::pin, time::Duration};

use super::{fenced_guard::FencedGuard, guard::Guard, locker::Locker, with_lock::while_held};
use crate::types::{error::AcquireError, options::LockOptions};

/// The error returned by [`Locker::lead`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeadError {
    /// The arguments are invalid, or the [`Locker`] or its runtime was shut down. Contention and
    /// unavailable nodes do not cause this error; `lead` keeps waiting.
    #[error("leader election stopped: {0}")]
    Acquire(#[from] AcquireError),
}

impl Locker {
    /// Joins a leader election and runs `term` each time this replica becomes the leader.
    ///
    /// The leader holds the lock `name` with a fencing token. If it loses the lock, `term` is
    /// cancelled at its next `.await` that yields, and the replica rejoins the election. A
    /// successor is elected as soon as `term` ends, or after the TTL if the leader crashes. While
    /// too few nodes are available, the call logs a warning and keeps waiting.
    ///
    /// Return [`Continue`](ControlFlow::Continue) from `term` to step down and rejoin the election,
    /// or [`Break`](ControlFlow::Break) to step down and return a value.
    ///
    /// # Errors
    ///
    /// Returns [`LeadError`] if the name is invalid or the client has stopped.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future cancels `term` and releases the lock in the background.
    ///
    /// # Examples
    ///
    /// In a spawned task, the closure must own its captures (`async move`) because of a compiler
    /// limitation ([rust#138207](https://github.com/rust-lang/rust/issues/138207)).
    ///
    /// ```no_run
    /// # async fn next_job() -> Option<u32> { None }
    /// # async fn start(_job: u32, _token: quorumlock::FencingToken) {}
    /// # async fn example(locker: quorumlock::Locker) -> Result<(), Box<dyn std::error::Error>> {
    /// use quorumlock::FencedGuard;
    /// use std::ops::ControlFlow;
    ///
    /// locker
    ///     .lead("scheduler", async |term: &mut FencedGuard| {
    ///         while let Some(job) = next_job().await {
    ///             start(job, term.token()).await; // the token fences off earlier leaders
    ///         }
    ///         ControlFlow::Break(())
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lead<T, F>(&self, name: &str, term: F) -> Result<T, LeadError>
    where
        F: AsyncFnMut(&mut FencedGuard) -> ControlFlow<T>,
    {
        self.lead_as(name, term).await
    }

    pub(super) async fn lead_as<G: Guard + Borrow<FencedGuard>, T>(
        &self,
        name: &str,
        mut term: impl AsyncFnMut(&mut G) -> ControlFlow<T>,
    ) -> Result<T, LeadError> {
        let options = LockOptions::new().wait_timeout(Duration::MAX);
        loop {
            let mut guard: G = self.acquire_as(name, &options).await?;
            let fenced: &FencedGuard = guard.borrow();
            tracing::info!(name, token = %fenced.token(), "became leader");
            let lease = fenced.lease();
            let ended = while_held(&lease, pin!(term(&mut guard))).await;
            // The term's future has been dropped, so it cannot overlap with the next leader.
            let released = guard.into().release().await;
            if ended.is_none() || released.is_err_and(|error| error.is_lost()) {
                tracing::warn!(name, "lost leadership");
            } else {
                tracing::info!(name, "resigned leadership");
            }
            if let Some(ControlFlow::Break(value)) = ended {
                return Ok(value);
            }
        }
    }
}
