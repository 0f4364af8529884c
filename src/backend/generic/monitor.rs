//! Probes the store, publishes its state and clock, and deletes expired entries.

use std::{
    future::pending,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::task::TaskTracker;

use super::calls::{CALL_TIMEOUT, Calls, SCAN_TIMEOUT, state_after};
use crate::{
    backend::{
        leased::health::probe_intervals,
        status::{NodeState, StatusReceiver},
        status_sender::StatusSender,
        store::{Entry, Health, Probe, StoreError, key::Keys},
    },
    runtime::clock::Moment,
    types::{node::NodeFailure, options::millis},
};

const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The longest round trip that still measures the server's clock.
const TOLERANCE: Duration = Duration::from_millis(250);

/// The results of all probes so far.
#[derive(Clone, Copy, Default)]
pub(super) struct Probed {
    /// Whether the store has accepted a probe, and may therefore be called.
    pub(super) is_prepared: bool,
    /// The server's Unix time in milliseconds, and when it was received.
    pub(super) clock: Option<(u64, Moment)>,
}

pub(super) struct Monitor {
    pub(super) calls: Arc<Calls>,
    pub(super) status: Arc<StatusSender>,
    pub(super) probed: watch::Sender<Probed>,
    pub(super) probe: Probe,
    pub(super) connect_timeout: Duration,
}

impl Monitor {
    pub(super) async fn run(self) {
        if self.calls.is_in_process() {
            return pending().await;
        }
        loop {
            let state = self.probe().await;
            self.status.publish(&state);
            let (pause, idle) = probe_intervals(&state);
            sleep(pause).await;
            timeout(idle, self.calls.suspected.notified()).await.ok();
        }
    }

    async fn probe(&self) -> NodeState {
        let Probed { is_prepared, clock: mut sample } = *self.probed.borrow();
        let limit = if is_prepared { CALL_TIMEOUT } else { self.connect_timeout.max(CALL_TIMEOUT) };
        let sent = self.calls.clock.now();
        let Ok(reply) = timeout(limit, self.calls.store.probe(&self.probe)).await else {
            return NodeState::Unresponsive;
        };
        let received = self.calls.clock.now();
        if sample.is_none() || received.since(sent) < TOLERANCE {
            sample = reply.as_ref().ok().and_then(unix_ms).map(|ms| (ms, received)).or(sample);
        }
        if matches!(reply, Ok(_) | Err(StoreError::Unwritable(_) | StoreError::Quarantined(_))) {
            self.probed.send_replace(Probed { is_prepared: true, clock: sample });
        }
        reply.map_or_else(|error| state_after(&error), |_| NodeState::Voting)
    }
}

pub(super) fn unix_ms(health: &Health) -> Option<u64> {
    health.time?.duration_since(SystemTime::UNIX_EPOCH).ok().map(millis)
}

/// Sweeps when no client has done so for a minute. The first check is immediate, because some stores
/// only ever have short-lived clients. For the same reason, a shutdown waits for `running`.
pub(super) async fn sweep(
    calls: Arc<Calls>,
    keys: Keys,
    mut node: StatusReceiver,
    running: TaskTracker,
) {
    // A full store is unwritable until it is swept.
    let may_sweep =
        |state: &NodeState| matches!(state, NodeState::Voting | NodeState::Unwritable { .. });
    while node.snapshot.wait_for(|snapshot| may_sweep(&snapshot.state)).await.is_ok() {
        let started = calls.clock.now();
        match running.track_future(sweep_if_due(&calls, &keys)).await {
            Ok(()) => {}
            // The sweep has a backlog.
            Err(NodeFailure::Timeout { after: SCAN_TIMEOUT }) => continue,
            Err(error) => {
                tracing::warn!(node = calls.profile.name, %error, "cannot delete expired entries");
            }
        }
        sleep(SWEEP_INTERVAL.saturating_sub(calls.clock.now().since(started))).await;
    }
}

async fn sweep_if_due(calls: &Arc<Calls>, keys: &Keys) -> Result<(), NodeFailure> {
    if !calls.is_in_process() {
        let (store, key) = (calls.timed(CALL_TIMEOUT), keys.sweep());
        let latest = store.get(&key).await?;
        if latest.as_ref().is_some_and(|latest| !latest.remaining().is_zero()) {
            return Ok(());
        }
        // Shorter than the interval, so that a single client sweeps at every check.
        let entry = Entry::new(None, SCAN_TIMEOUT, "");
        match store.put(&key, latest.map(|latest| latest.version), &entry).await {
            Ok(Some(_)) | Err(NodeFailure::NotAdmitted { .. }) => {}
            lost => return lost.map(drop),
        }
    }
    calls.timed(SCAN_TIMEOUT).sweep(keys.root()).await
}
