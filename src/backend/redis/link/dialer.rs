//! Finds a node's server, and confirms that it is still the master.

use std::{fmt::Debug, sync::Arc, time::Duration};

use futures::future::{BoxFuture, ready};
use tokio::sync::mpsc::UnboundedSender;

use super::commands::Commands;
use crate::{
    backend::{
        interface::Pending,
        redis::{
            protocol::{FleetKeys, Inspection},
            wire::Wire,
        },
    },
    types::{Diagnosis, NodeFailure},
};

/// Opens the connections of one node.
pub(crate) trait Dialer: Send + Sync {
    /// Finds the master, connects to it and authenticates. The caller applies a timeout.
    fn dial(&self) -> Pending<'_, Dialed, NodeFailure>;

    /// Returns the failure of an attempt that has timed out after `limit`.
    fn timed_out(&self, limit: Duration) -> NodeFailure;

    /// Adds the addresses to the result of a diagnosis.
    fn complete_diagnosis(&self, checked: Result<Diagnosis, NodeFailure>) -> Diagnosis;

    /// Adds a remedy to the failure of an attempt.
    fn with_advice(&self, failure: NodeFailure, _: &FleetKeys) -> NodeFailure {
        failure
    }

    fn has_slow_lookup(&self) -> bool {
        false
    }

    #[cfg(feature = "cli")]
    fn database(&self) -> u8 {
        0
    }

    /// Closes the connections to the master's peers.
    fn disconnect(&self) {}
}

pub(crate) struct Dialed {
    pub(crate) wire: Wire,
    pub(crate) route: Arc<dyn Route>,
    /// The most operations that share a command.
    pub(crate) max_batch: usize,
}

/// Makes the driver replace a connection, for the given reason.
pub(crate) type Disconnector = UnboundedSender<&'static str>;

/// How the server of one connection was found.
pub(crate) trait Route: Debug + Send + Sync {
    /// The failover epoch of a master that its peers have reported. `None` for a standalone server.
    fn epoch(&self) -> Option<u64>;

    /// Checks, before anything is written, that the server with this `run_id` is the reported master.
    fn verify<'a>(
        &'a self,
        commands: &'a Commands,
        run_id: &'a str,
    ) -> Pending<'a, (), NodeFailure>;

    /// Returns a future that confirms the master, with requests from after its first poll. `None` for a
    /// standalone server.
    fn confirm(&self) -> Option<Pending<'static, (), NodeFailure>>;

    /// See [`RedisLink::confirmation_age`](super::RedisLink::confirmation_age).
    fn confirmation_age(&self) -> Option<Duration> {
        None
    }

    /// Ends the connection if its address turns out to lead to another master than `server`.
    fn follow(&self, _server: &Inspection, _: &Disconnector) {}

    /// Whether the inspection shows a denial, and a new connection would have another user.
    fn has_outdated_login<'a>(
        &'a self,
        _: &'a Result<Inspection, NodeFailure>,
    ) -> BoxFuture<'a, bool> {
        Box::pin(ready(false))
    }

    /// Adds the findings about the server's deployment.
    fn diagnose<'a>(&'a self, _: &'a Commands, _: &'a mut Diagnosis) -> BoxFuture<'a, ()> {
        Box::pin(ready(()))
    }
}
