//! How long a run may wait before its command starts.

use std::{path::Path, time::Duration};

use quorumlock::{AcquireError, ConnectError, Locker, LockerBuilder, NodeState, NodeStatus};
use tokio::time::{sleep, timeout};

use crate::{
    clock,
    exit::End,
    output::{
        failure::{Failure, note, note_if_interactive},
        verbose::prints_warnings,
    },
    process::Signals,
    settings::servers::{DEFAULT_CONNECT_TIMEOUT, Fleet},
};

/// Covers the second for which an empty node waits for the others.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONNECT_TIMEOUT: Duration = DEFAULT_CONNECT_TIMEOUT;
/// How far a connection attempt can overrun its timeout, unless it waits for a slow lookup.
const CONNECT_OVERRUN: Duration = Duration::from_secs(1);
/// How long a run waits for its turn on an SQLite file that other processes keep writing.
const MAX_BUSY_WAIT: Duration = Duration::from_secs(30);
/// A file without a commit for this long is stuck or full. This outlasts the client's pauses between retries.
const IDLE_AFTER: Duration = Duration::from_secs(4);
/// Outlasts the pause between two tries of a release.
const UNDO_TIMEOUT: Duration = Duration::from_secs(5);
/// Unlike flock's, `-w 0` differs from `-n`, which waits for a quarantine.
const QUARANTINE_ADVICE: &str =
    "; if you set -w, raise or omit it, or use -n, which skips only a held lock";

/// Deadlines on the machine's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    lock: Duration,
    quarantine: Duration,
    /// Until when a failed first connection is retried.
    reconnect_until: Duration,
    /// Until when requests are retried on a busy SQLite file.
    busy: Duration,
}

impl Wait {
    /// `-n` waits only for a busy file, and for a quarantine, because no other process holds the lock then.
    pub(crate) fn none() -> Self {
        let busy = clock::now().saturating_add(MAX_BUSY_WAIT);
        Self {
            lock: Duration::ZERO,
            quarantine: Duration::MAX,
            reconnect_until: Duration::ZERO,
            busy,
        }
    }

    /// A plain `run` fails if the servers are unreachable, so that cron jobs do not pile up during an outage.
    pub(crate) fn once_connected() -> Self {
        Self { lock: Duration::MAX, ..Self::none() }
    }

    /// `-w` bounds all waiting, starting now.
    pub(crate) fn up_to(limit: Duration) -> Self {
        let deadline = clock::now().saturating_add(limit);
        Self { lock: deadline, quarantine: deadline, reconnect_until: deadline, busy: deadline }
    }

    /// Keeps the deadlines for the servers, but does not wait for a holder.
    pub(crate) fn without_queueing(self) -> Self {
        Self { lock: Duration::ZERO, ..self }
    }

    pub(crate) fn for_lock(self) -> Duration {
        self.lock.saturating_sub(clock::now())
    }

    pub(crate) fn for_quarantine(self) -> Duration {
        self.quarantine.saturating_sub(clock::now())
    }

    /// Validates the configuration, and starts to connect in the background.
    pub(crate) fn open(
        self,
        fleet: &Fleet,
        options: impl FnOnce(LockerBuilder) -> LockerBuilder,
    ) -> Result<Locker, Failure> {
        fleet
            .with_timeouts(options(fleet.builder()?))
            .wait_timeout(self.for_lock())
            .connect_timeout(self.for_connect(fleet))
            .connect_lazy()
            .map_err(|error| Failure::new(End::Usage, &fleet.explain(&error)))
    }

    /// Waits until the client has connected. Retries unreachable servers until the deadline
    /// `self.reconnect_until`. Other errors, such as a wrong password, are final.
    pub(crate) async fn connected(self, fleet: &Fleet, locker: &Locker) -> Result<(), Failure> {
        let mut is_announced = false;
        loop {
            // The connect timeout does not limit the wait for a slow DNS lookup. The second
            // branch enforces the user's wait limit, `-w`, even then.
            let connected = tokio::select! {
                biased;
                connected = locker.wait_until_connected(self.for_connect(fleet)) => connected,
                failure = self.expired_while_connecting(fleet, locker) => return Err(failure),
            };

            match connected {
                Ok(()) => {
                    // After a short connect timeout, distant servers may still be joining.
                    finish_handshake(locker).await;
                    return Ok(());
                }
                Err(ConnectError::NoQuorum { connected, quorum, waited, nodes })
                    if clock::now() < self.reconnect_until =>
                {
                    if !is_announced {
                        is_announced = true;
                        note(&format!(
                            "waiting for the servers: only {connected} of {quorum} required nodes connected within {waited:.1?}: {nodes}"
                        ));
                    }
                    sleep(clock::POLL_INTERVAL).await;
                }
                Err(error @ ConnectError::NoQuorum { .. }) => {
                    // The deadline has passed, but a busy SQLite file has a deadline of its own.
                    let should_retry = self.pause_for_busy_retry(locker).await;
                    if !should_retry {
                        return Err(Failure::new(End::NoQuorum, &error));
                    }
                }
                Err(error @ ConnectError::Unfit { .. }) => {
                    return Err(Failure::new(End::NoQuorum, &fleet.explain(&error)));
                }
                Err(error) => return Err(Failure::new(End::Usage, &error)),
            }
        }
    }

    /// Repeats an acquisition that fails because other processes keep an SQLite file busy.
    pub(crate) async fn outlast_busy_file<T>(
        self,
        locker: &Locker,
        acquire: impl AsyncFn() -> Result<T, AcquireError>,
    ) -> Result<T, AcquireError> {
        loop {
            match acquire().await {
                Err(error) if error.is_no_quorum() && self.pause_for_busy_retry(locker).await => {}
                result => return result,
            }
        }
    }

    /// Returns whether a failed request should be repeated because the file is busy, after a pause.
    pub(crate) async fn pause_for_busy_retry(self, locker: &Locker) -> bool {
        if !pause_while_busy(locker, self.busy).await {
            return false;
        }
        // An attempt that timed out may hold the lock until it is undone.
        finish_releases(locker, self.busy).await
    }

    /// Resolves if the deadline passes while `connect` waits for a slow lookup, which its timeout does
    /// not limit.
    async fn expired_while_connecting(self, fleet: &Fleet, locker: &Locker) -> Failure {
        sleep(self.for_connect(fleet).saturating_add(CONNECT_OVERRUN)).await;
        if !self.for_quarantine().is_zero() {
            if !prints_warnings() {
                note_if_interactive(&format!("waiting, because {}", cause_of_overrun(locker)));
            }
            sleep(self.for_quarantine()).await;
        }
        Failure::new(End::NoQuorum, &(cause_of_overrun(locker) + QUARANTINE_ADVICE))
    }

    fn for_connect(self, fleet: &Fleet) -> Duration {
        let max = fleet.connect_timeout().unwrap_or(MAX_CONNECT_TIMEOUT);
        self.for_quarantine().max(MIN_CONNECT_TIMEOUT).min(max)
    }

    /// Resolves once the deadline has passed and too few nodes vote. An attempt on healthy nodes may finish.
    pub(crate) async fn expired_without_quorum(self, locker: &Locker) {
        sleep(self.for_quarantine()).await;
        let mut events = locker.node_events();
        let lost_quorum = async {
            while locker.is_ready() {
                events.next().await;
            }
        };
        // Voting nodes can still fail every attempt, for example when their disks are full.
        timeout(MAX_CONNECT_TIMEOUT, lost_quorum).await.ok();
    }
}

fn cause_of_overrun(locker: &Locker) -> String {
    format!("the client is still connecting [{}]", node_states(locker))
}

/// Whether any node is in a quarantine whose end is known.
fn is_quarantined(locker: &Locker) -> bool {
    let mut states = locker.nodes().into_iter().map(|node| node.state);
    states.any(|state| matches!(state, NodeState::Quarantined { until: Some(_), .. }))
}

/// Waits for the release of a failed attempt, which the next attempt would mistake for another holder.
pub(crate) async fn is_undone(locker: &Locker) -> bool {
    let is_pending = |node: &NodeStatus| node.state == NodeState::Voting && node.owed_releases > 0;
    let undone = async {
        while locker.nodes().iter().any(is_pending) {
            sleep(clock::POLL_INTERVAL).await;
        }
    };
    timeout(UNDO_TIMEOUT, undone).await.is_ok()
}

/// Gives a failed release its turn on a busy SQLite file, until a signal arrives. Returns whether it has then succeeded.
pub(crate) async fn wait_for_late_release(locker: &Locker, signals: &mut Signals) -> bool {
    let deadline = clock::now().saturating_add(MAX_BUSY_WAIT);
    if !is_busy_file(locker) {
        return false;
    }

    tokio::select! {
        is_released = finish_releases(locker, deadline) => is_released,
        _ = signals.next() => false,
    }
}

/// Waits for the background releases while the file is busy. Returns whether they have finished.
async fn finish_releases(locker: &Locker, deadline: Duration) -> bool {
    while locker.nodes().iter().any(|node| node.owed_releases > 0) {
        if !pause_while_busy(locker, deadline).await {
            return false;
        }
    }
    true
}

async fn pause_while_busy(locker: &Locker, deadline: Duration) -> bool {
    let is_busy = clock::now() < deadline && is_busy_file(locker);
    if is_busy {
        sleep(clock::POLL_INTERVAL).await;
    }
    is_busy
}

/// Whether the store is an SQLite file with a recent commit. Only such a node is named after a regular file.
pub(super) fn is_busy_file(locker: &Locker) -> bool {
    let names = locker.nodes().into_iter().map(|status| status.node);
    // With write-ahead logging, commits change only the log.
    names
        .flat_map(|name| [name.to_string(), format!("{name}-wal")])
        .any(|path| is_recently_modified(path.as_ref()))
}

fn is_recently_modified(path: &Path) -> bool {
    let Ok(metadata) = path.metadata() else { return false };
    if !path.is_absolute() || !metadata.is_file() {
        return false;
    }

    let Ok(modified) = metadata.modified() else { return false };
    modified.elapsed().is_ok_and(|age| age < IDLE_AFTER)
}

/// Resolves once etcd denies the client's requests. Connecting only proves the permission to read.
pub(crate) async fn denied(locker: &Locker, name: &str) -> Failure {
    let mut events = locker.node_events();
    while !is_denied(locker) {
        if events.next().await.is_none() {
            return std::future::pending().await;
        }
    }
    no_quorum(locker, name, &node_states(locker))
}

pub(crate) fn is_denied(locker: &Locker) -> bool {
    locker.nodes().iter().any(NodeStatus::is_denied)
}

/// Reports a missing quorum. The library's own message recommends methods that the command line does not have.
pub(crate) fn no_quorum(locker: &Locker, name: &str, nodes: &str) -> Failure {
    let advice = if is_quarantined(locker) { QUARANTINE_ADVICE } else { "" };
    Failure::new(
        End::NoQuorum,
        &format!("cannot acquire {name:?}: too few nodes can vote [{nodes}]{advice}"),
    )
}

/// Lets distant servers that are already replying finish their handshake after a short connect timeout.
async fn finish_handshake(locker: &Locker) {
    let mut events = locker.node_events();
    let finished = async {
        while !locker.is_ready() && locker.nodes().iter().any(NodeStatus::is_joining) {
            events.next().await;
        }
    };
    timeout(MAX_CONNECT_TIMEOUT.saturating_sub(MIN_CONNECT_TIMEOUT), finished).await.ok();
}

/// The state of each node, for a message.
pub(crate) fn node_states(locker: &Locker) -> String {
    let states: Vec<String> =
        locker.nodes().iter().map(|status| format!("{}: {}", status.node, status.state)).collect();
    states.join("; ")
}
