//! What one master can do, and the ways in which it can fail to.
//!
//! [`Node`] is the port between the protocol and a server. It hands out one [`Link`] after another:
//! a link is one connection, and a value, so that "before the reconnect" and "after" cannot be
//! confused. Everything above is written against this port and does not know what is behind it.

pub(crate) mod fencing;
pub(crate) mod marker;
pub(crate) mod server_info;
mod operation;
pub mod script;
pub(crate) mod admin;

use std::{future::Future, time::Duration};

use futures::future::BoxFuture;

pub use self::{
    marker::{Ballot, FleetKeys, MarkState, Marker, Reign},
    operation::{HandedOver, Operation},
    server_info::{Facts, Server},
};

use crate::types::{
    node::{NodeFailure, NodeName, Outcome},
    resource::Key,
};

/// Which process a link leads to, and what that process calls the link.
///
/// Kept after the link is gone: what was written to it may still sit in the server's buffers, and
/// only with its id can the next link have it closed unread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkId {
    /// The server process' `run_id`, a new one at each start.
    pub run_id: String,
    /// `CLIENT ID`; `None` when the server does not tell.
    pub client_id: Option<i64>,
}

/// What a look does besides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// Asks how the node is kept on the disk, for which some servers want a right of its own.
    pub durability: bool,
    /// Makes the scripts known.
    pub scripts: bool,
}

/// One master. Hands out connections to it.
///
/// This trait is sealed: its contract is what the conformance suite checks, and it grows with the
/// protocol. It is public so that the suite can be read and run, not to be implemented elsewhere.
pub trait Node: sealed::Sealed + Send + Sync + 'static {
    /// A connection to this node.
    type Link: Link;

    /// The node's name.
    fn name(&self) -> &NodeName;

    /// Connects, and has what remains of the `stale` links to the same process closed unread. Bounded in time
    /// by the node itself.
    ///
    /// # Errors
    ///
    /// [`NodeFailure::Unreachable`] where another try may help, [`NodeFailure::Unfit`] where not.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future closes the half-made connection.
    fn connect(
        &self,
        stale: &[LinkId],
    ) -> impl Future<Output = Result<Self::Link, NodeFailure>> + Send;
}

/// What happens on a connection by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// The node has handed a lock over to one who asked for it on this connection.
    HandedOver(HandedOver),
    /// The connection has ended, with this cause.
    Closed(String),
}

/// One connection to one master. Operations run in the order in which they were first polled.
pub trait Link: sealed::Sealed + Send + Sync + 'static {
    /// Which connection this is.
    fn id(&self) -> &LinkId;

    /// Whether nothing can run any more that was sent on the stale links.
    fn has_ended_stale(&self) -> bool;

    /// Sends one operation and waits for its answer, for as long as that takes: whoever calls sets the bound, and
    /// hears of the end of the connection by [`next`](Self::next) only.
    ///
    /// # Errors
    ///
    /// [`Disconnected`](NodeFailure::Disconnected), after which the operation may still be executed;
    /// [`NoScript`](NodeFailure::NoScript) and [`Rejected`](NodeFailure::Rejected), which the server said.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not take the operation back: it may be executed all the same.
    fn call(
        &self,
        operation: &Operation,
        epoch: &Ballot,
    ) -> impl Future<Output = Outcome> + Send + 'static;

    /// Who has a lock, as it stands in its key, and for how long at least.
    ///
    /// # Errors
    ///
    /// As for [`call`](Self::call).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    fn holder(
        &self,
        key: &Key,
    ) -> impl Future<Output = Result<Option<(String, Duration)>, NodeFailure>> + Send + 'static;

    /// How many operations may go together.
    fn most_together(&self) -> usize;

    /// Sends operations in one command, which are executed in this order and in one step: no more than
    /// [`most_together`](Self::most_together) of those that have an owner, grants among them by this ballot.
    /// Their outcomes, in the same order.
    ///
    /// # Errors
    ///
    /// As for [`call`](Self::call), for all of them.
    ///
    /// # Cancel safety
    ///
    /// As for [`call`](Self::call).
    fn call_together(
        &self,
        operations: Vec<Operation>,
        epoch: &Ballot,
    ) -> impl Future<Output = Result<Vec<Outcome>, NodeFailure>> + Send + 'static;

    /// Looks at what decides whether the node may vote. Each answer is waited for, for at most `timeout`.
    ///
    /// # Errors
    ///
    /// As for [`call`](Self::call), and [`Timeout`](NodeFailure::Timeout).
    /// [`Disconnected`](NodeFailure::Disconnected) also where the connection leads to another process by now.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    fn look(
        &self,
        keys: &FleetKeys,
        wanted: Wanted,
        timeout: Duration,
    ) -> impl Future<Output = Result<Facts, NodeFailure>> + Send + 'static;

    /// Writes a marker instead of the one that was seen. With it the largest number rises to its floor, and to the
    /// end of its step.
    ///
    /// Whether it was written; if not, another marker is there by now. The answer is waited for, for at most
    /// `timeout`.
    ///
    /// # Errors
    ///
    /// As for [`call`](Self::call), and [`Timeout`](NodeFailure::Timeout), after which it may still be written.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not take it back.
    fn mark(
        &self,
        keys: &FleetKeys,
        observed: Option<String>,
        marker: Marker,
        timeout: Duration,
    ) -> impl Future<Output = Result<bool, NodeFailure>> + Send + 'static;

    /// Where another server can become the master: asks whether this one still is it. What it granted before counts
    /// once it is. If it is not, the connection ends.
    fn confirmed(&self) -> Option<BoxFuture<'static, Result<(), NodeFailure>>> {
        None
    }

    /// Waits for what happens next on this connection without being asked for. Cancel safe.
    fn next(&mut self) -> impl Future<Output = News> + Send;

    /// Ends the connection and waits until nothing of it is left on this side.
    fn close(self) -> impl Future<Output = ()> + Send;
}

pub(crate) mod sealed {
    /// Keeps [`Node`](super::Node) and [`Link`](super::Link) ours.
    #[expect(unnameable_types, reason = "that is what seals the traits")]
    pub trait Sealed {}
}
