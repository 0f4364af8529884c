//! Receives release notifications on a direct connection. Correctness does not depend on their delivery.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout};

use super::{
    claims::Claims,
    connector::Connector,
    pool::{PING_INTERVAL, REQUEST_TIMEOUT},
};
use crate::{
    backend::telemetry::outage_log::WARN_AFTER,
    runtime::{Backoff, RandomSource, due_after},
    types::{NodeFailure, OwnerId},
};

const RECONNECT: Backoff = Backoff { first: Duration::from_secs(1), cap: Duration::from_secs(8) };

pub(super) struct Listener {
    connector: Connector,
    /// Unique to this client, so that a release wakes only the next waiter.
    pub(super) channel: OwnerId,
    is_connected: AtomicBool,
}

impl Listener {
    pub(super) fn new(connector: Connector) -> Self {
        Self { connector, channel: OwnerId::random(), is_connected: AtomicBool::new(false) }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    pub(super) async fn run(self: Arc<Self>, claims: Arc<Claims>) {
        let mut failures = 0_u32;
        // When the current outage is worth a warning, unless it has had one.
        let mut warn_at = None;
        loop {
            let Err(error) = self.listen(&claims).await;

            let was_connected = self.is_connected.swap(false, Ordering::Relaxed);
            if was_connected || failures == 0 {
                failures = 0;
                warn_at = Some(due_after(WARN_AFTER));
            }
            if warn_at.take_if(|at| Instant::now() >= *at).is_some() {
                tracing::warn!(node = %self.connector.name(), %error, "LISTEN failed; waiters will fall back to polling");
            }
            failures = failures.saturating_add(1);
            sleep(RECONNECT.random_delay(failures, &RandomSource::System)).await;
        }
    }

    /// Connects, and wakes the notified waiters until the connection fails.
    async fn listen(&self, claims: &Claims) -> Result<!, NodeFailure> {
        let mut direct = self.connector.open().await?;
        let sql = format!("LISTEN quorumlock_{}", self.channel);
        loop {
            // Subscribe. `LISTEN` is idempotent, so the same statements also serve as the ping.
            let statements = [&sql, "SHOW transaction_read_only"];
            let no_label = "";
            let ping = direct.transact_with(no_label, &statements, |payload| claims.wake(payload));
            let results = timeout(REQUEST_TIMEOUT, ping)
                .await
                .map_err(|_| NodeFailure::Timeout { after: REQUEST_TIMEOUT })??;

            // A former primary that was only made read-only still accepts LISTEN.
            let is_read_only = results.iter().flatten().any(|row| row.get(0) == Some("on"));
            if is_read_only {
                return Err(NodeFailure::Unreachable {
                    cause: "the server is read-only".to_owned(),
                });
            }

            // Waiters poll less often while this is set, because they can expect a notification.
            self.is_connected.store(true, Ordering::Relaxed);

            // Deliver notifications until the connection has been idle for `PING_INTERVAL`.
            while let Ok(payload) = timeout(PING_INTERVAL, direct.notification()).await {
                let closed = || NodeFailure::Unreachable { cause: "connection closed".to_owned() };
                claims.wake(&payload.ok_or_else(closed)?);
            }
        }
    }
}
