//! A granted lease and its renewal.

use std::{ops::Deref, time::Duration};

use tokio::time::sleep;

use super::{
    claims::Claim,
    pool::{Call, Pool, REQUEST_TIMEOUT, RETRY_DELAY},
};
use crate::{
    backend::{
        leased::{renewal::Renewable, timer::LeaseTimer},
        loss::Expiring,
    },
    runtime::Moment,
    types::{LockParams, NodeFailure, OptionsError, millis},
};

const MIN_RENEWAL_TIMEOUT: Duration = Duration::from_millis(500);
const ROW_LOCKED_DELAY: Duration = Duration::from_millis(5);

pub(super) struct Lease {
    pub(super) claim: Claim,
    pub(super) token: u64,
    pub(super) timer: LeaseTimer,
}

pub(super) enum Extension {
    /// Contains the time before the request was sent.
    Confirmed(Moment),
    Lost,
    Invalid(OptionsError),
}

impl Lease {
    pub(super) fn pool(&self) -> &Pool {
        &self.claim.claims.pool
    }

    fn key(&self) -> &str {
        &self.claim.lock.0
    }

    /// Builds a call to a function whose first three arguments identify the lease.
    pub(super) fn call(&self, function: &'static str, arguments: &str) -> Call {
        let Self { claim: Claim { lock, owner, .. }, token, .. } = self;
        Call::for_lock(
            lock,
            format!("SELECT quorumlock.{function}({lock}, '{owner}', {token}, {arguments})"),
        )
        .timeout(request_timeout(&self.params))
    }

    /// Extends the lease on the server. Retries for as long as another transaction has locked its row.
    ///
    /// Each request's timeout is half the remaining validity, but at least `MIN_RENEWAL_TIMEOUT` and
    /// at most `cap`.
    pub(super) async fn request_extension(
        &self,
        ttl: Duration,
        cap: Duration,
    ) -> Result<Extension, NodeFailure> {
        let mut delay = ROW_LOCKED_DELAY;
        let mut has_logged_wait = false;
        loop {
            // The other half of the validity leaves time to reconnect if the connection was dropped
            // silently.
            let call_timeout = self.remaining().div_f64(2.0).clamp(MIN_RENEWAL_TIMEOUT, cap);
            let function = if self.claim.is_reader() { "extend_shared" } else { "extend" };
            // `reserved` selects the connection for renewals.
            let call =
                self.call(function, &ttl_ms(ttl).to_string()).reserved().timeout(call_timeout);
            let reply = self.pool().call(call).await?;

            match reply.word(0) {
                "extended" => return Ok(Extension::Confirmed(reply.sent)),
                "lost" => {
                    tracing::debug!(node = %self.pool().name, lock = self.key(), "lease is gone from the server");
                    return Ok(Extension::Lost);
                }
                "too_long" => return Ok(Extension::Invalid(ttl_too_long(ttl, reply.number(1)?))),
                "busy" => {
                    // Another transaction has locked the row. Retry with exponential backoff.
                    if !has_logged_wait {
                        has_logged_wait = true;
                        tracing::debug!(node = %self.pool().name, lock = self.key(), "renewal waits for a locked row");
                    }
                    sleep(delay).await;
                    delay = delay.saturating_mul(2).min(RETRY_DELAY);
                }
                _ => return Err(reply.unexpected()),
            }
        }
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
            let cause = match self.request_extension(self.params.ttl, Duration::MAX).await {
                Ok(Extension::Confirmed(sent)) => return Ok(Some(sent)),
                Ok(Extension::Lost) => return Ok(None),
                Ok(Extension::Invalid(error)) => error.to_string(),
                Err(transient) => transient.to_string(),
            };
            tracing::debug!(node = %self.pool().name, lock = self.key(), %cause, "renewal failed");
            Err(cause)
        };
        self.timer.await_renewal(request).await;
    }
}

/// A commit waits for the disk and for standbys, so the default `node_timeout` would be too short.
pub(super) fn request_timeout(params: &LockParams) -> Duration {
    params.node_timeout.max(REQUEST_TIMEOUT)
}

/// Converts a TTL to a `bigint`.
pub(super) fn ttl_ms(ttl: Duration) -> i64 {
    i64::try_from(millis(ttl)).unwrap_or(i64::MAX)
}

pub(super) fn ttl_too_long(ttl: Duration, max_ms: u64) -> OptionsError {
    OptionsError::TtlExceedsDatabaseLimit { ttl, max_ttl: Duration::from_millis(max_ms) }
}
