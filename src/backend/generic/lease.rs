//! A granted lease and its renewal.

use std::{ops::Deref, sync::Arc, time::Duration};

use super::{
    calls::{Class, call_timeout},
    claims::ClaimGuard,
};
use crate::{
    backend::{
        leased::{renewal::Renewable, timer::LeaseTimer},
        loss::Expiring,
    },
    runtime::clock::Moment,
    types::node::NodeFailure,
};

const MIN_RENEWAL_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct Lease {
    pub(super) claim: ClaimGuard,
    pub(super) token: u64,
    pub(super) timer: LeaseTimer,
}

impl Lease {
    /// Keeps the lock for at least `ttl`. Returns when the request was sent, or `None` if the lock is lost.
    pub(super) async fn request_extension(
        &self,
        class: Class,
        ttl: Duration,
    ) -> Result<Option<Moment>, NodeFailure> {
        let tracked = Arc::clone(&self.claim.0);
        tracked.edit_release(|release| release.ttl = release.ttl.max(ttl));
        // Leaves time to reconnect if the connection was dropped silently.
        let half = self.remaining().div_f64(2.0);
        let calls = &self.claim.0.claims.calls;
        let store = calls.timed(half.clamp(MIN_RENEWAL_TIMEOUT, call_timeout(&self.params)));
        let renew = async move { tracked.lock().await?.renew(&store, ttl).await };
        Ok(calls.run(class, self.remaining(), renew).await?.map(|written| written.sent))
    }
}

impl Deref for Lease {
    type Target = LeaseTimer;

    fn deref(&self) -> &LeaseTimer {
        &self.timer
    }
}

impl Renewable for Lease {
    /// A failed renewal stays due, so the scheduler repeats it.
    async fn renew(&self) {
        let request = async {
            self.request_extension(Class::Renewal, self.params.ttl).await.inspect_err(|cause| {
                tracing::debug!(key = self.claim.0.key, %cause, "renewal failed");
            })
        };
        self.timer.await_renewal(request).await;
    }
}
