//! Detects slow DNS lookups for a driver that resolves its host itself, as hyper and sqlx do.
//!
//! To the caller of such a driver, a slow lookup looks like an unresponsive server. When a reply is
//! overdue, a lookup of the same name tells them apart. Its addresses are not used.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::FutureExt;
use tokio::time::{Instant, timeout};

use super::resolver::{Resolver, too_slow};

const OVERDUE: Duration = Duration::from_millis(500);
/// Outlasts an unresponsive name server, but ends before `connect` gives up, so that its error has the cause.
const EXTRA_TIME: Duration = Duration::from_secs(7);

/// The default timer has no host name, and never finds a lookup slow. Clones share their measurements.
#[derive(Clone, Debug, Default)]
pub(crate) struct LookupTimer {
    host: Option<String>,
    resolver: Arc<Resolver>,
}

impl LookupTimer {
    #[cfg(any(feature = "etcd", feature = "mysql"))]
    pub(crate) fn new(host: &str) -> Self {
        if host.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok() {
            return Self::default();
        }
        Self { host: Some(host.to_owned()), resolver: Arc::default() }
    }

    /// Starts a lookup in the background, unless a slow one has just started or ended.
    pub(crate) fn measure(&self) {
        if let Some(host) = &self.host {
            self.resolver.lookup(host, 0).now_or_never();
        }
    }

    /// Awaits the opening of a connection, and starts a lookup in the background if it is overdue.
    #[cfg(any(feature = "mysql", feature = "sqlite"))]
    pub(crate) async fn measure_if_overdue<F: Future>(&self, connect: F) -> F::Output {
        let mut connect = pin!(connect);
        if let Ok(output) = timeout(OVERDUE, &mut connect).await {
            return output;
        }
        self.measure();
        connect.await
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.resolver.is_slow()
    }

    pub(crate) fn has_caused_delay(&self) -> bool {
        self.resolver.has_caused_delay()
    }

    /// The time that a new connection needs in addition to its usual timeout.
    pub(crate) fn extra_time(&self) -> Duration {
        if self.is_slow() { EXTRA_TIME } else { Duration::ZERO }
    }

    /// Names the lookup as the cause of a timeout, if it is slow.
    pub(crate) fn explain_timeout(&self) -> Option<String> {
        if self.is_slow() { self.host.as_deref().map(too_slow) } else { None }
    }

    /// Awaits `call`, or returns `None` if it takes longer than `limit`. While DNS lookups of the
    /// host are slow, the limit is extended by the [extra time](Self::extra_time).
    pub(crate) async fn timeout<F: Future>(&self, limit: Duration, call: F) -> Option<F::Output> {
        let mut call = pin!(call);
        if self.host.is_none() {
            // Without a host name, as for an IP address, there is no lookup to wait for.
            return timeout(limit, call).await.ok();
        }

        let started = Instant::now();
        if let Ok(output) = timeout(limit.min(OVERDUE), &mut call).await {
            return Some(output);
        }

        // The call is overdue, so time a lookup in the background. The loop recomputes the deadline
        // at intervals, because that lookup takes a while to prove slow.
        self.measure();
        loop {
            let left = limit.saturating_add(self.extra_time()).saturating_sub(started.elapsed());
            if left.is_zero() {
                return None;
            }
            if let Ok(output) = timeout(left.min(OVERDUE), &mut call).await {
                return Some(output);
            }

            // Measure again, so that the extra time ends when the name servers recover. A retry by
            // the caller is then quicker than waiting for this call.
            if self.is_slow() {
                self.measure();
            }
        }
    }
}
