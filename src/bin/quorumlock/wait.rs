//! How long a run may wait before its command starts.

use std::time::Duration;

use quorumlock::{Locker, NodeState};
use tokio::time::{sleep, timeout};

use crate::{clock, failure::Failure, limits::End};

/// Covers the one-second bootstrap of servers that were never used.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Deadlines on the machine's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    lock: Duration,
    quarantine: Duration,
}

impl Wait {
    /// `-n` waits only for a quarantine, which would never elapse if every run exited immediately.
    pub(crate) fn none() -> Self {
        Self { lock: Duration::ZERO, quarantine: Duration::MAX }
    }

    /// `-w` bounds all waiting, starting now.
    pub(crate) fn up_to(limit: Duration) -> Self {
        let deadline: Duration = clock::now().saturating_add(limit);
        Self { lock: deadline, quarantine: deadline }
    }

    pub(crate) fn for_lock(self) -> Duration {
        self.lock.saturating_sub(clock::now())
    }

    pub(crate) fn for_quarantine(self) -> Duration {
        self.quarantine.saturating_sub(clock::now())
    }

    pub(crate) fn for_connect(self) -> Duration {
        self.for_quarantine().clamp(MIN_CONNECT_TIMEOUT, MAX_CONNECT_TIMEOUT)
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

/// Reports a missing quorum. The library's own message recommends methods that the command line does not have.
pub(crate) fn no_quorum(locker: &Locker, name: &str, nodes: &str) -> Failure {
    let is_quarantined: bool = locker
        .nodes()
        .iter()
        .any(|node| matches!(node.state, NodeState::Quarantined { until: Some(_), .. }));
    let advice: &str = if is_quarantined {
        "; a quarantine only elapses while a client is connected, so raise or omit -w to wait for it"
    } else {
        ""
    };
    Failure::new(
        End::NoQuorum,
        &format!("cannot acquire {name:?}: too few nodes can vote [{nodes}]{advice}"),
    )
}

/// Lets distant servers that are already replying finish their handshake after a short connect timeout.
pub(crate) async fn finish_handshake(locker: &Locker) {
    let mut events = locker.node_events();
    let is_joining = || locker.nodes().iter().any(|node| node.state == NodeState::Joining);
    let finished = async {
        while !locker.is_ready() && is_joining() {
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
