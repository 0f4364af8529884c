//! Leases of etcd. Each keeps the key of one lock or waiter.
//!
//! Invariants:
//!
//! 1. Validity is counted by our clock, from before a grant or a renewal was sent. So it ends before etcd's.
//! 2. A lease that is over stays over, whatever is answered later.

use std::{
    mem,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use etcd_client::{Client, Error, LeaseGrantOptions};

use super::{
    Shared,
    member::{EXISTS, NOT_FOUND, or_if},
    members::Class,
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

/// How often the clock is looked at. Timers do not count the time in which the machine sleeps.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long it is tried to end a lease.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(60);

/// A lease, which ends with this value: for how long it can be relied on, and its renewal.
pub(super) struct Lease {
    pub(super) shared: Arc<Shared>,
    pub(super) id: i64,
    pub(super) params: LockParams,
    loss: LossSignal,
    state: Mutex<State>,
}

struct State {
    /// When the grant or the last renewal was sent that etcd confirmed.
    sent: Moment,
    /// The end of the validity. The origin once the lease is over.
    until: Moment,
    /// The end of the longest time for which the lock may be held. `None` while it is waited for.
    longest: Option<Moment>,
    /// It lives on without this value, until its ttl ends.
    is_left: bool,
}

impl State {
    /// Etcd has confirmed what was sent at that moment. After the end that is too late.
    fn renewed(&mut self, sent: Moment, now: Moment, params: LockParams) {
        if now < self.until && sent >= self.sent {
            let until = valid_until(sent, params.ttl, params.drift);
            self.until = self.longest.map_or(until, |longest| longest.min(until));
            self.sent = sent;
        }
    }
}

/// The lease of a released lock, when it was last confirmed, and its ttl. It serves the next lock: to grant and to end
/// a lease takes as long as a lock itself.
pub(super) struct Spare(i64, Moment, Duration);

impl Expiring for Lease {
    fn remaining(&self) -> Duration {
        self.state().until.since(self.shared.clock.now())
    }

    fn loss(&self) -> &LossSignal {
        &self.loss
    }
}

impl Lease {
    /// A spare lease, or a new one: that is asked for as long as `limit` says.
    pub(super) async fn grant(
        shared: &Arc<Shared>,
        params: LockParams,
        class: Class,
        limit: Duration,
    ) -> Result<Self, NodeReports> {
        let (id, sent): (i64, Moment) = match shared.spare(params) {
            Some(spare) => spare,
            None => shared.grant(params.ttl, class, limit).await?,
        };
        let until = valid_until(sent, params.ttl, params.drift);
        let state = Mutex::new(State { sent, until, longest: None, is_left: false });
        Ok(Self { shared: Arc::clone(shared), id, params, loss: LossSignal::default(), state })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has etcd end the lease, when its ttl is over.
    pub(super) fn leave(&self) {
        self.state().is_left = true;
    }

    /// Leaves the lease to the next lock. Nobody renews it until then.
    pub(super) fn spare(&self) {
        self.leave();
        self.shared.spares().push(Spare(self.id, self.state().sent, self.params.ttl));
    }

    /// The lock is held from now on.
    pub(super) fn hold(&self) {
        let longest = self.shared.clock.now().plus(self.params.max_hold.unwrap_or(Duration::MAX));
        let mut state = self.state();
        state.until = state.until.min(longest);
        state.longest = Some(longest);
    }

    /// Ends the validity. Whether there was any left; if there was none, the lock is lost.
    pub(super) fn end(&self) -> bool {
        let until = mem::take(&mut self.state().until);
        let was_valid = self.shared.clock.now() < until;
        if !was_valid && until != Moment::default() {
            self.loss.notify(Reason::Expired);
        }
        was_valid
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
        let State { sent, longest, .. } = *self.state();
        let third = self.params.ttl.checked_div(3);
        let every = if longest.is_some() { self.params.renew_every } else { third };
        self.shared.clock.now().since(sent).checked_sub(every?)
    }

    /// Renews the lease now. A reply counts until the validity ends, and is dated from its own request.
    pub(super) async fn renew(&self) {
        let (clock, id): (Clock, i64) = (self.shared.clock, self.id);
        // A stream for each renewal: one that lasts would have to be opened again after each failure.
        let renew = move |client: Arc<Client>| async move {
            let sent: Moment = clock.now();
            match client.lease_client().keep_alive(id).await {
                Err(Error::LeaseKeepAliveError(_)) => Ok(None),
                renewed => renewed.map(|_| Some(sent)),
            }
        };
        let renewed = self.shared.members.call(Class::Renew, self.remaining(), renew);
        match renewed.await.map(|response| response.value) {
            Ok(Some(sent)) => self.state().renewed(sent, clock.now(), self.params),
            Ok(None) if self.end() => self.loss.notify(Reason::Gone),
            Ok(None) | Err(_) => {}
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let (shared, id) = (Arc::clone(&self.shared), self.id);
        if self.state().is_left {
            return;
        }
        self.shared.members.dispatcher.submit(async move {
            let revoke = move |client: Arc<Client>| async move {
                or_if(client.lease_client().revoke(id).await.map(drop), NOT_FOUND, ())
            };
            shared.members.call(Class::Release, REVOKE_TIMEOUT, revoke).await.ok();
        });
    }
}

impl Shared {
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

    /// A spare lease for these terms, and when it was last confirmed.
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
    fn a_lease_that_is_over_stays_over_and_none_outlives_the_longest_hold() {
        let params = Defaults::default().params(LockOptions::new()).unwrap();
        let second = |seconds: u64| Moment::default().plus(Duration::from_secs(seconds));
        let renewed = |until, longest: Option<u64>, now| {
            let (until, longest) = (second(until), longest.map(second));
            let mut state = State { sent: second(0), until, longest, is_left: false };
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
