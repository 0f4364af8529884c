//! A granted lease and its renewal.
//!
//! A lease's *claim* tracks its writes to the lock. Renewals and the release use the claim one at a
//! time, under a mutex.

use std::{
    ops::Deref,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::time::sleep;

use super::{
    backlog::Order,
    calls::{Class, call_timeout},
    claims::ClaimGuard,
};
use crate::{
    backend::{
        leased::{renewal::Renewable, timer::LeaseTimer},
        loss::Expiring,
    },
    runtime::Moment,
    types::NodeFailure,
};

const MIN_RENEWAL_TIMEOUT: Duration = Duration::from_millis(500);
/// A renewal may occupy a connection that other locks need, however long its own TTL is.
const MAX_RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Lease {
    pub(super) claim: ClaimGuard,
    pub(super) token: u64,
    pub(super) timer: LeaseTimer,
}

impl Lease {
    /// Keeps the lock for at least `ttl`. Returns the time at which the request was sent, or `None`
    /// if the lock is lost.
    pub(super) async fn request_extension(
        &self,
        ttl: Duration,
        order: Order,
    ) -> Result<Option<Moment>, NodeFailure> {
        let tracked = Arc::clone(&self.claim.0);
        // A later release must be retried for as long as the extended entry can last.
        tracked.edit_release(|release| release.ttl = release.ttl.max(ttl));

        let reply_timeout = self.reply_timeout();
        let calls = &self.claim.0.claims.calls;
        let store = calls.timed(reply_timeout);
        // A renewal counts as slow once it exceeds the timeout of an ordinary store call. It may
        // keep running, but must no longer delay this lock's release or other locks' renewals.
        let slow_after = call_timeout(&self.params);

        let renew = async move {
            let mut claim = tracked.lock().await?;
            claim.is_reader = tracked.is_reader.load(Ordering::Relaxed);
            // A release needs the mutex that was just locked, so it interrupts a slow renewal. The
            // release also cleans up the unanswered write.
            let yield_to_release = async {
                sleep(slow_after).await;
                tracked.releasing.notified().await;
            };
            tokio::select! {
                biased;
                renewed = claim.renew(&store, ttl) => renewed,
                () = yield_to_release => Err(NodeFailure::Timeout { after: slow_after }),
            }
        };

        // Wait for a slot for as long as the lease is valid. A slow renewal frees its slot for other locks.
        let max_wait_for_slot = self.remaining();
        let max_time_in_slot = Some(slow_after);
        let written = calls
            .run_with_slot_limit(Class::Renewal, order, max_wait_for_slot, max_time_in_slot, renew)
            .await?;
        Ok(written.map(|written| written.sent))
    }

    /// The timeout of each store call in a renewal: half the remaining validity, within bounds. The
    /// other half leaves time to reconnect if the connection was dropped silently.
    fn reply_timeout(&self) -> Duration {
        let half_validity = self.remaining().div_f64(2.0);
        let usual_timeout = call_timeout(&self.params);
        half_validity.clamp(MIN_RENEWAL_TIMEOUT, MAX_RENEWAL_TIMEOUT.max(usual_timeout))
    }
}

impl Deref for Lease {
    type Target = LeaseTimer;

    fn deref(&self) -> &LeaseTimer {
        &self.timer
    }
}

impl Renewable for Lease {
    fn borrowed_slots(&self) -> usize {
        self.claim.0.claims.calls.slots.borrowed()
    }

    /// Makes one attempt to renew the lease, and applies the result to its timer. A failed renewal
    /// stays due, so the scheduler repeats it.
    async fn renew(&self) {
        let tracked = &self.claim.0;
        let node = tracked.node();
        let request = async {
            self.request_extension(self.params.ttl, Order::Expiry(self.remaining()))
                .await
                .inspect_err(|cause| {
                    tracing::debug!(
                        %node,
                        lock = tracked.name(),
                        %cause,
                        remaining = ?self.remaining(),
                        "renewal failed"
                    );
                    // Without a reply, wake the monitor, because a store may reconnect only when it is
                    // probed. A refusal, such as a rate limit, shows that it is still connected.
                    if cause.may_have_run() {
                        tracked.claims.calls.renewal_failed.notify_waiters();
                    }
                })
        };

        let was_at_risk = self.loss().is_at_risk();
        self.timer.await_renewal(request).await;
        if was_at_risk && !self.loss().is_at_risk() {
            tracing::debug!(%node, lock = tracked.name(), "renewal succeeded after a failure");
        }
    }
}
