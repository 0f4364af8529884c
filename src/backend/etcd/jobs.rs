//! Work that is done once, and one replica in charge.
//!
//! That a name's work was done is a key with a lease of its own. It is written while the lock is held.

use std::{ops::ControlFlow, pin::pin, sync::Arc, time::Duration};

use etcd_client::{PutOptions, TxnOp};

use super::{
    Etcd, EtcdGuard,
    lease::Lease,
    members::{Class, RETRY_TIMEOUT},
    queue::{Claim, PREFIX, found, no_answer},
    whole_seconds,
};
use crate::{
    client::{
        election::LeadError,
        once::{Once, OnceError},
        with_lock::while_held,
    },
    types::{
        node::Answer,
        options::{LockOptions, LockParams, OptionsError},
        report::NodeReports,
        retention::Retention,
    },
};

/// Etcd removes what has ended up to a second late.
const SHORTEST_PERIOD: Duration = Duration::from_secs(5);

impl Etcd {
    /// Does work once: not again for `remember` after it was done, whichever replica calls. As
    /// [`Locker::once`](crate::Locker::once).
    ///
    /// Etcd counts whole seconds, and remembers for at least two.
    ///
    /// # Errors
    ///
    /// [`OnceError`], with what the body returned if it ran to its end.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future drops the body and releases in the background.
    pub async fn once<T, E, F>(
        &self,
        name: &str,
        remember: Duration,
        body: F,
    ) -> Result<Once<T>, OnceError<T, E>>
    where
        F: AsyncFnOnce(&mut EtcdGuard) -> Result<T, E>,
    {
        self.run_once(name, Retention::After(whole_seconds(remember)), body).await
    }

    /// Does work once in each `period`, when all replicas call this from a timer of that period. As
    /// [`Locker::once_per`](crate::Locker::once_per).
    ///
    /// # Errors
    ///
    /// As for [`once`](Self::once). [`OptionsError::TooShort`] for a period below 5 s.
    ///
    /// # Cancel safety
    ///
    /// As for [`once`](Self::once).
    pub async fn once_per<T, E, F>(
        &self,
        name: &str,
        period: Duration,
        body: F,
    ) -> Result<Once<T>, OnceError<T, E>>
    where
        F: AsyncFnOnce(&mut EtcdGuard) -> Result<T, E>,
    {
        if period < SHORTEST_PERIOD {
            let error = OptionsError::TooShort { name: "period", least: SHORTEST_PERIOD };
            return Err(OnceError::Acquire(error.into()));
        }
        self.run_once(name, Retention::Period(period), body).await
    }

    async fn run_once<T, E, F>(
        &self,
        name: &str,
        remember: Retention,
        body: F,
    ) -> Result<Once<T>, OnceError<T, E>>
    where
        F: AsyncFnOnce(&mut EtcdGuard) -> Result<T, E>,
    {
        remember.check().map_err(|error| OnceError::Acquire(error.into()))?;
        let mut guard = match self.try_acquire(name).await {
            Err(error) if error.is_contended() => return Ok(Once::Running),
            acquired => acquired.map_err(OnceError::Acquire)?,
        };
        let result = async {
            let done = format!("{PREFIX}done/{name}");
            let inspected = guard
                .claim
                .while_there(Class::Release, RETRY_TIMEOUT, TxnOp::get(&*done, None))
                .await;
            let inspected = inspected.map_err(|nodes| OnceError::Acquire(no_answer(nodes)))?;
            if found(&inspected.value).next().is_some() {
                return Ok(Once::AlreadyRan);
            }
            let (lease, clock) = (Arc::clone(&guard.claim.lease), self.shared.clock);
            let began = clock.now();
            let ended = while_held(&lease, pin!(body(&mut guard))).await;
            let value = ended.ok_or(OnceError::Lost)?.map_err(OnceError::Body)?;
            // The next period must not find it, and etcd remembers for two seconds at least.
            let is_countable =
                |left: &Duration| matches!(remember, Retention::After(_)) || left.as_secs() >= 2;
            match remember.ttl(clock.now().since(began)).filter(is_countable) {
                None => Ok(Once::Ran(value)),
                Some(left) => match guard.claim.remember(&done, left).await {
                    Ok(()) => Ok(Once::Ran(value)),
                    Err(nodes) => Err(OnceError::NotRemembered { value, nodes }),
                },
            }
        };
        match (result.await, guard.release().await) {
            (Ok(Once::Ran(value)), Err(error)) if error.is_lost() => {
                Err(OnceError::Release { value, error })
            }
            (result, _) => result,
        }
    }

    /// Waits until this replica is the leader, and runs `term` for as long as it is. Then it stands for election again. As
    /// [`Locker::lead`](crate::Locker::lead).
    ///
    /// # Errors
    ///
    /// [`LeadError`] if no later election can succeed.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future drops the term and releases in the background.
    pub async fn lead<T, F>(&self, name: &str, mut term: F) -> Result<T, LeadError>
    where
        F: AsyncFnMut(&mut EtcdGuard) -> ControlFlow<T>,
    {
        let options = LockOptions::new().wait_timeout(Duration::MAX);
        loop {
            let mut guard = self.acquire_with(name, options).await?;
            tracing::info!(name, token = %guard.token(), "leads");
            let lease = Arc::clone(&guard.claim.lease);
            let ended = while_held(&lease, pin!(term(&mut guard))).await;
            // By now the term's future is dropped.
            let released = guard.release().await;
            let is_lost = ended.is_none() || released.is_err_and(|error| error.is_lost());
            tracing::info!(name, is_lost, "leads no more");
            if let Some(ControlFlow::Break(value)) = ended {
                return Ok(value);
            }
        }
    }
}

impl Claim {
    /// Writes this key for so long, if the lock is still ours.
    async fn remember(&self, key: &str, ttl: Duration) -> Result<(), NodeReports> {
        let Lease { shared, params, .. } = &*self.lease;
        let lease = Lease::grant(
            shared,
            LockParams { ttl, renew_every: None, ..*params },
            Class::Release,
            RETRY_TIMEOUT,
        )
        .await?;
        let put = PutOptions::new().with_lease(lease.id);
        let put = TxnOp::put(key, &*shared.identity, Some(put));
        let response = self.while_there(Class::Release, RETRY_TIMEOUT, put).await?;
        if !response.value.succeeded() {
            return Err(response.report(Answer::Missing));
        }
        lease.leave();
        Ok(())
    }
}
