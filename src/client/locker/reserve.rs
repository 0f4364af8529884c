//! Lets elections and jobs take a few locks while the client's renewals leave no room for others.
//!
//! A call that uses the reserve polls its lock instead of queueing for it. Otherwise, the followers
//! of a few elections would occupy the whole reserve without holding a lock.

use std::{sync::Arc, time::Duration};

use tokio::{sync::OwnedSemaphorePermit, time::sleep};

use super::Locker;
use crate::client::guard::spans::IfHeld;
use crate::{
    backend::interface::Grant,
    client::guard::Guard,
    runtime::Backoff,
    types::{AcquireError, LockParams},
};

const POLL: Backoff = Backoff { first: Duration::from_millis(100), cap: Duration::from_secs(1) };

impl Locker {
    /// Acquires a lock, from the reserve if necessary.
    pub(super) async fn acquire_with_reserve<G: Guard>(
        &self,
        name: &str,
        params: &LockParams,
    ) -> Result<G, AcquireError> {
        let mut permit = None;
        let acquire = self.wait_or_poll(name, params, G::IS_FENCED, &mut permit);
        let grant = self.granted(name, G::IS_FENCED, IfHeld::of(params), Box::pin(acquire)).await?;

        let context = match permit {
            Some(permit) => Arc::new(self.context.holding(permit)),
            None => Arc::clone(&self.context),
        };
        Ok(G::new(grant, context))
    }

    /// Sets `used` if the lock comes from the reserve.
    async fn wait_or_poll(
        &self,
        name: &str,
        params: &LockParams,
        is_fenced: bool,
        used: &mut Option<OwnedSemaphorePermit>,
    ) -> Result<Grant, AcquireError> {
        let called = self.clock.now();
        let left = || params.wait.saturating_sub(self.clock.now().since(called));
        let waited = |error: AcquireError| error.waited(self.clock.now().since(called));

        let backend = self.backend_for(name);
        let identity = self.identity();
        let mut polls = 0_u32;
        loop {
            // 1. Wait like any other call, until only the reserve has room.
            let ordinary = LockParams { wait: left(), ..*params };
            let permit = tokio::select! {
                biased;
                permit = backend.headroom().reserve() => permit,
                result = self.backend.acquire(name, identity, &ordinary, is_fenced) => {
                    return result.map_err(waited);
                }
            };

            // 2. Take the lock unless it is held.
            let poll = LockParams { wait: left(), may_queue: false, ignores_load: true, ..*params };
            match self.backend.acquire(name, identity, &poll, is_fenced).await {
                Ok(grant) => {
                    *used = Some(permit);
                    return Ok(grant);
                }
                Err(error) if error.is_contended() && params.may_queue && !left().is_zero() => {}
                Err(error) => return Err(waited(error)),
            }

            // 3. Leave the reserve to other calls until the next poll.
            drop(permit);
            polls = polls.saturating_add(1);
            sleep(POLL.random_delay(polls, &self.random).min(left())).await;
        }
    }
}
