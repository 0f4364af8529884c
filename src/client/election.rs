//! One replica in charge.

use std::{borrow::Borrow, ops::ControlFlow, pin::pin, time::Duration};

use super::{fenced_guard::FencedGuard, guard::Guard, locker::Locker, with_lock::while_held};
use crate::types::{error::AcquireError, options::LockOptions};

/// Why a replica does not stand for election any more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeadError {
    /// The call cannot work as made, the [`Locker`] was shut down, or its runtime has ended. While another leads, or
    /// too few nodes answer, `lead` goes on waiting.
    #[error("not elected any more: {0}")]
    Acquire(#[from] AcquireError),
}

impl Locker {
    /// Waits until this replica is the leader, and runs `term` for as long as it is. Then it stands for election again.
    ///
    /// The future of `term` is dropped when the term is lost, at the next point where it waits. The next leader is elected
    /// only after `term` has ended: at once, or after the ttl if this process dies. While too few nodes answer it waits,
    /// and logs one warning.
    ///
    /// `term` returns [`Continue`](ControlFlow::Continue) to give the lead back, and [`Break`](ControlFlow::Break) to
    /// leave with a value.
    ///
    /// # Errors
    ///
    /// [`LeadError`] if no later election can succeed.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future drops the term and releases in the background.
    ///
    /// # Examples
    ///
    /// In a task of its own, the closure has to own what it uses (`async move`): the compiler does not take references
    /// there ([rust#138207](https://github.com/rust-lang/rust/issues/138207)).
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
    ///             start(job, term.token()).await; // what it writes to refuses earlier leaders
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
            tracing::info!(name, token = %fenced.token(), "leads");
            let lease = fenced.lease();
            let ended = while_held(&lease, pin!(term(&mut guard))).await;
            // By now the term's future is dropped.
            let released = guard.into().release().await;
            if ended.is_none() || released.is_err_and(|error| error.is_lost()) {
                tracing::warn!(name, "has lost the lead");
            } else {
                tracing::info!(name, "leads no more");
            }
            if let Some(ControlFlow::Break(value)) = ended {
                return Ok(value);
            }
        }
    }
}
