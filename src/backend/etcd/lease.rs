//! etcd leases. Each keeps alive the key of one holder, waiter or completion record.
//!
//! Invariants:
//!
//! 1. Validity is measured on the client's clock from before the request was sent, so it ends before etcd's lease.
//! 2. A lease that has ended is never revived by a late reply.

use std::{
    collections::BTreeSet,
    mem,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use etcd_client::{Client, Error, LeaseGrantOptions};
use futures::future::join_all;
use tokio::time::timeout;

use super::{
    member::{EXISTS, NOT_FOUND, or_if},
    members::{Class, HEDGE_DELAY, Members, Outcome},
};
use crate::{
    backend::{
        loss::{Expiring, LossSignal},
        metrics::Reason,
    },
    runtime::{
        clock::{Clock, Moment},
        rng::RandomSource,
    },
    types::{options::LockParams, report::NodeReports, validity::valid_until},
};

/// How long a background revocation is retried.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(60);

/// Grants, reuses and revokes the leases of one client.
pub(super) struct LeasePool {
    members: Arc<Members>,
    clock: Clock,
    spares: Mutex<Vec<Spare>>,
    /// The leases that may have a key in a lock's queue.
    in_use: Mutex<BTreeSet<i64>>,
    pub(super) pending_revocations: Arc<AtomicUsize>,
}

/// A lease and its validity. Dropping it revokes the lease, unless it is detached.
pub(super) struct Lease {
    pool: Arc<LeasePool>,
    pub(super) id: i64,
    pub(super) params: LockParams,
    loss: LossSignal,
    state: Mutex<State>,
}

struct State {
    /// When the latest confirmed grant or renewal was sent.
    sent: Moment,
    /// The end of the validity. Reset to the clock's origin when the lease ends.
    until: Moment,
    /// When `max_hold` is reached. `None` until the lock is held.
    hold_limit: Option<Moment>,
    /// Whether this value is no longer responsible for revoking the lease.
    is_detached: bool,
}

impl State {
    /// Records a confirmed renewal that was sent at `sent`.
    fn renewed(&mut self, sent: Moment, now: Moment, params: LockParams) {
        self.extended(sent, now, params);
        self.sent = self.sent.max(sent);
    }

    /// Lengthens the validity, unless it has already ended. Does not postpone the next renewal.
    fn extended(&mut self, sent: Moment, now: Moment, params: LockParams) {
        if now < self.until {
            let until: Moment = valid_until(sent, params.ttl, params.drift).max(self.until);
            self.until = self.hold_limit.map_or(until, |limit| limit.min(until));
        }
    }
}

/// The ID, last confirmation and TTL of a released lock's lease. Reusing it saves the next lock a grant and a revocation.
struct Spare(i64, Moment, Duration);

impl Expiring for Lease {
    fn remaining(&self) -> Duration {
        self.state().until.since(self.pool.clock.now())
    }

    fn loss(&self) -> &LossSignal {
        &self.loss
    }
}

impl Lease {
    /// Takes a spare lease, or requests a new one for up to `limit`.
    pub(super) async fn grant(
        pool: &Arc<LeasePool>,
        params: LockParams,
        class: Class,
        limit: Duration,
    ) -> Result<Self, NodeReports> {
        let (id, sent): (i64, Moment) = match pool.spare(params) {
            Some(spare) => spare,
            None => pool.grant(params.ttl, class, limit).await?,
        };
        // Completion records must survive a shutdown.
        if class == Class::Grant {
            pool.in_use().insert(id);
        }
        let until: Moment = valid_until(sent, params.ttl, params.drift);
        let state: Mutex<State> =
            Mutex::new(State { sent, until, hold_limit: None, is_detached: false });
        Ok(Self { pool: Arc::clone(pool), id, params, loss: LossSignal::default(), state })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets the lease expire instead of revoking it.
    pub(super) fn detach(&self) {
        self.state().is_detached = true;
        self.pool.in_use().remove(&self.id);
    }

    /// Offers the lease to the next lock. It is not renewed in the meantime.
    pub(super) fn spare(&self) {
        self.detach();
        self.pool.spares().push(Spare(self.id, self.state().sent, self.params.ttl));
    }

    /// Marks the lock as held, which starts `max_hold`.
    pub(super) fn hold(&self) {
        let hold_limit = self.pool.clock.now().plus(self.params.max_hold.unwrap_or(Duration::MAX));
        let mut state = self.state();
        state.until = state.until.min(hold_limit);
        state.hold_limit = Some(hold_limit);
    }

    /// Ends the validity and returns whether any remained. Signals the loss if it had run out.
    pub(super) fn end(&self) -> bool {
        let until = mem::take(&mut self.state().until);
        let was_valid = self.pool.clock.now() < until;
        if !was_valid && until != Moment::default() {
            self.loss.notify(Reason::Expired);
        }
        was_valid
    }

    /// Ends the validity early and signals the loss.
    pub(super) fn lose(&self, reason: Reason) {
        if self.end() {
            self.loss.notify(reason);
        }
    }

    /// Signals the loss if the validity has run out. Returns whether the lease has ended.
    pub(super) fn expire(&self) -> bool {
        let has_ended: bool = self.remaining().is_zero();
        if has_ended {
            self.end();
        }
        has_ended
    }

    /// The time since a renewal became due, or `None` if none is due.
    pub(super) fn overdue(&self) -> Option<Duration> {
        let State { sent, hold_limit, .. } = *self.state();
        let third = self.params.ttl.checked_div(3);
        let every = if hold_limit.is_some() { self.params.renew_every } else { third };
        self.pool.clock.now().since(sent).checked_sub(every?)
    }

    /// Renews the lease, retrying until the validity ends. The lock is at risk while the reply is overdue.
    pub(super) async fn renew(&self) {
        let remaining: Duration = self.remaining();
        let warn_after: Duration = remaining.checked_div(2).unwrap_or_default().min(HEDGE_DELAY);
        let mut request = pin!(self.keep_alive(remaining));
        let reply: Outcome<Option<Moment>> =
            if let Ok(reply) = timeout(warn_after, &mut request).await {
                reply
            } else {
                self.loss.warn();
                request.await
            };
        match reply.map(|response| response.value) {
            Ok(Some(sent)) => {
                self.state().renewed(sent, self.pool.clock.now(), self.params);
                self.loss.renewed();
            }
            Ok(None) => self.lose(Reason::Gone),
            Err(_) => self.loss.warn(),
        }
    }

    /// Records a confirmed keep-alive as an extension by `params.ttl`, which must not exceed the lease's TTL.
    pub(super) fn extended(&self, sent: Moment, params: LockParams) {
        self.state().extended(sent, self.pool.clock.now(), params);
    }

    /// Restarts the TTL on the server. Returns when the successful request was sent, or `None` if the lease is gone.
    pub(super) async fn keep_alive(&self, limit: Duration) -> Outcome<Option<Moment>> {
        let (clock, id): (Clock, i64) = (self.pool.clock, self.id);
        // One stream per request, because a long-lived stream would have to be reopened after each failure.
        let renew = move |client: Arc<Client>| async move {
            let sent: Moment = clock.now();
            match client.lease_client().keep_alive(id).await {
                Err(Error::LeaseKeepAliveError(_)) => Ok(None),
                renewed => renewed.map(|_| Some(sent)),
            }
        };
        self.pool.members.call(Class::Renew, limit, renew).await
    }

    /// Revokes the lease, unless it is detached or already being revoked.
    pub(super) fn revoke_in_background(&self) {
        if mem::replace(&mut self.state().is_detached, true) {
            return;
        }
        let (pool, id): (Arc<LeasePool>, i64) = (Arc::clone(&self.pool), self.id);
        self.pool.members.dispatcher.submit(async move {
            pool.pending_revocations.fetch_add(1, Ordering::Relaxed);
            pool.revoke(id, REVOKE_TIMEOUT).await.ok();
            pool.in_use().remove(&id);
            pool.pending_revocations.fetch_sub(1, Ordering::Relaxed);
        });
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.revoke_in_background();
    }
}

impl LeasePool {
    pub(super) fn new(members: Arc<Members>, clock: Clock) -> Self {
        Self {
            members,
            clock,
            spares: Mutex::default(),
            in_use: Mutex::default(),
            pending_revocations: Arc::default(),
        }
    }

    /// Reads a lease's remaining TTL, rounded down to seconds. Returns `None` if the lease is gone.
    pub(super) async fn time_to_live(
        &self,
        id: i64,
        limit: Duration,
    ) -> Result<Option<Duration>, NodeReports> {
        let read = move |client: Arc<Client>| async move {
            client.lease_client().time_to_live(id, None).await
        };
        let seconds: i64 = self.members.call(Class::Acquire, limit, read).await?.value.ttl();
        Ok(u64::try_from(seconds).ok().map(Duration::from_secs))
    }

    /// Revokes a lease, which deletes its keys.
    pub(super) async fn revoke(&self, id: i64, limit: Duration) -> Outcome<()> {
        let revoke = move |client: Arc<Client>| async move {
            or_if(client.lease_client().revoke(id).await.map(drop), NOT_FOUND, ())
        };
        self.members.call(Class::Release, limit, revoke).await
    }

    /// Revokes the leases of all holders and waiters, for at most `limit`.
    pub(super) async fn revoke_all(&self, limit: Duration) {
        let ids: BTreeSet<i64> = self.in_use().clone();
        let revocations = ids.into_iter().map(|id: i64| async move {
            if self.revoke(id, limit).await.is_ok() {
                self.in_use().remove(&id);
            }
        });
        timeout(limit, join_all(revocations)).await.ok();
    }

    pub(super) fn count_in_use(&self) -> usize {
        self.in_use().len()
    }

    fn in_use(&self) -> MutexGuard<'_, BTreeSet<i64>> {
        self.in_use.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates a lease, and returns its ID and the start of its validity. A cancelled grant can leave a lease without
    /// keys, which expires by itself.
    async fn grant(
        &self,
        ttl: Duration,
        class: Class,
        limit: Duration,
    ) -> Result<(i64, Moment), NodeReports> {
        // Chosen here, so that the grant can be repeated: 63 bits.
        let id: i64 = i64::try_from(RandomSource::System.bits() >> 65).unwrap_or(i64::MAX);
        let seconds: i64 = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
        let (clock, first): (Clock, OnceLock<Moment>) = (self.clock, OnceLock::new());
        let grant = move |client: Arc<Client>| {
            let sent: Moment = clock.now();
            let first_sent: Moment = *first.get_or_init(|| sent);
            async move {
                let options = Some(LeaseGrantOptions::new().with_id(id));
                let granted = client.lease_client().grant(seconds, options).await;
                // If the lease exists, any earlier copy of the request may have created it.
                or_if(granted.map(|_| sent), EXISTS, first_sent)
            }
        };
        self.members.call(class, limit, grant).await.map(|reply| (id, reply.value))
    }

    fn spares(&self) -> MutexGuard<'_, Vec<Spare>> {
        self.spares.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a matching spare lease, and returns its ID and last confirmation.
    fn spare(&self, params: LockParams) -> Option<(i64, Moment)> {
        let (now, mut spares) = (self.clock.now(), self.spares());
        // An older lease might not survive a stall of half its TTL, so it is left to expire.
        spares.retain(|Spare(_, sent, ttl)| {
            now.since(*sent) < ttl.checked_div(3).unwrap_or_default()
        });
        let fits = |spare: &Spare| spare.2 == params.ttl && params.renew_every.is_some();
        let index = spares.iter().position(fits)?;
        let Spare(id, sent, _) = spares.swap_remove(index);
        Some((id, sent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::options::{Defaults, LockOptions};

    #[test]
    fn renewal_neither_revives_a_lease_nor_exceeds_max_hold() {
        let params = Defaults::default().params(LockOptions::new()).unwrap();
        let second = |seconds: u64| Moment::default().plus(Duration::from_secs(seconds));
        let renewed = |until, hold_limit: Option<u64>, now| {
            let (until, hold_limit) = (second(until), hold_limit.map(second));
            let mut state = State { sent: second(0), until, hold_limit, is_detached: false };
            state.renewed(second(8), second(now), params);
            state.until
        };
        assert_eq!(renewed(10, None, 9), valid_until(second(8), params.ttl, params.drift));
        assert_eq!(renewed(10, Some(12), 9), second(12));
        for over in [0, 10] {
            assert_eq!(renewed(over, None, 10), second(over));
        }
    }
}
