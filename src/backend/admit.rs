//! An operator's request to end a long quarantine, independent of the backend.

use std::{fmt, time::Duration};

use futures::future::BoxFuture;

use crate::types::{ConnectError, NodeName};

/// The error returned when a fleet cannot be admitted. The call can be repeated once the cause is fixed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdmitError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConnectError),
    /// The backend has no quarantine that this method can end.
    #[error("{reason}")]
    Unsupported {
        /// The reason, and any alternative.
        reason: &'static str,
    },
    /// A reachable node is unusable, or too many nodes are unreachable.
    #[error("cannot use {node}: {cause}")]
    Node {
        /// The node.
        node: NodeName,
        /// Why the request failed.
        cause: String,
    },
    /// No reachable node has a marker.
    #[error(
        "the nodes have no record of a fleet: the database number or key prefix is wrong, or they lost their data; in that case, connect a client first"
    )]
    NoFleet,
    /// A lock with a long TTL is still held.
    #[error(
        "{} with a TTL of at least {} s; release it or stop its holder",
        .lock.as_ref().map_or("a connected client holds a lock".to_owned(), |lock| format!("{lock:?} is held")),
        .ttl.as_secs()
    )]
    Held {
        /// The name of the lock, if a node stores it.
        lock: Option<String>,
        /// A lower bound on the lock's TTL.
        ttl: Duration,
    },
    /// A client has recorded a long TTL again, which restored the quarantine.
    #[error(
        "a client of {node} has recorded a TTL of {} s again, so the quarantine continues; lower `max_ttl` in that client, or stop it",
        .ttl.as_secs()
    )]
    TtlInUse {
        /// The node.
        node: NodeName,
        /// The recorded TTL.
        ttl: Duration,
    },
    /// A node stopped or lost data during the wait, or another operator ran the same command.
    #[error(
        "{node} stopped, lost data or changed during the wait, or another `fleet admit` has started; try again"
    )]
    Changed {
        /// The node.
        node: NodeName,
    },
}

/// A checked request to end long quarantines; see [`prepare_admit`](crate::LockerBuilder::prepare_admit).
#[must_use = "nothing changes until `apply` is called"]
pub struct FleetAdmission {
    pub(super) unreachable: Vec<(NodeName, String)>,
    pub(super) wait: Duration,
    pub(super) apply: BoxFuture<'static, Result<(), AdmitError>>,
}

impl FleetAdmission {
    /// Returns the nodes that could not be reached, each with the cause. They keep their recorded TTL.
    #[must_use]
    pub fn unreachable(&self) -> &[(NodeName, String)] {
        &self.unreachable
    }

    /// Returns how long [`apply`](Self::apply) waits for lost locks to expire.
    #[must_use]
    pub fn wait(&self) -> Duration {
        self.wait
    }

    /// Waits for lost locks to expire, then admits the reachable nodes and clears their long TTLs.
    ///
    /// **No client may hold a lock with a long TTL**, or that lock can get a second holder.
    ///
    /// # Errors
    ///
    /// Returns an error if such a lock is detected, a node loses data during the wait, or a request fails.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Some nodes may already be admitted, and the others stay quarantined.
    pub async fn apply(self) -> Result<(), AdmitError> {
        self.apply.await
    }
}

impl fmt::Debug for FleetAdmission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FleetAdmission")
            .field("unreachable", &self.unreachable)
            .field("wait", &self.wait)
            .finish_non_exhaustive()
    }
}
