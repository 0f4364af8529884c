//! What one master can do, and the ways in which it can fail to.
//!
//! [`Node`] is the port between the protocol and a server. It hands out one [`Link`] after another:
//! a link is one connection, and a value, so that "before the reconnect" and "after" cannot be
//! confused. Everything above is written against this port and does not know what is behind it.

pub mod script;
pub(crate) mod facts;
pub(crate) mod marker;
mod operation;
pub mod redis;

use std::{fmt, future::Future, sync::Arc, time::Duration};

use futures::future::BoxFuture;

pub use self::{
    facts::{Facts, Server},
    marker::{Ballot, FleetKeys, MarkState, Marker, Reign},
    operation::{Answer, HandedOver, Operation},
};

use crate::resource::Key;

/// A node's name: `host:port`, without credentials.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeName(Arc<str>);

impl NodeName {
    /// A name, as configured.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self(Arc::from(name))
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Why a node gave no usable answer. Whatever the variant, it is neither a grant nor a refusal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeFailure {
    /// Sent, but not answered in time. It may still be executed.
    #[error("no answer within {after:?}")]
    Timeout {
        /// How long it was waited for.
        after: Duration,
    },
    /// Sent, but the connection was lost before the answer. It may have been executed.
    #[error("connection lost before the answer: {cause}")]
    Disconnected {
        /// What the connection ended with.
        cause: String,
    },
    /// Not sent: there is no connection.
    #[error("not connected: {cause}")]
    Unreachable {
        /// Why there is none.
        cause: String,
    },
    /// Not sent: an earlier command is still without an answer, the node seems frozen.
    #[error("not responding, not asked")]
    Unresponsive,
    /// Not sent: the bound on what may be in flight to one node was reached.
    #[error("overloaded: {in_flight} commands in flight")]
    Overloaded {
        /// The bound.
        in_flight: usize,
    },
    /// Not sent: another node, which was asked first, had refused already.
    #[error("not asked")]
    NotAsked,
    /// Connected, but not admitted: it may have forgotten what it granted, or cannot serve as a node.
    /// Not sent, or answered by the node itself, which then executed nothing.
    #[error("not admitted: {why}")]
    NotAdmitted {
        /// Why not, and for how long.
        why: String,
    },
    /// Not sent: the `Redlock` was shut down, or its tokio runtime has ended.
    #[error("shut down, or its runtime has ended")]
    ShutDown,
    /// The node does not know the script, so it certainly executed nothing.
    #[error("script not loaded on the node")]
    NoScript,
    /// The node answered with an error.
    #[error("the node answered: {message}")]
    Rejected {
        /// The server's own words.
        message: String,
    },
    /// The server cannot serve as a node and trying again will not change that: wrong password, not
    /// a Redis or Valkey server.
    #[error("{reason}")]
    Unfit {
        /// Why not.
        reason: String,
    },
}

impl NodeFailure {
    /// The cause of [`Unreachable`](Self::Unreachable) for a node that is recovering from a timeout or a lost connection.
    pub(crate) const CATCHING_UP: &str =
        "the node has not yet confirmed the releases that it missed";
    /// The cause of [`Unreachable`](Self::Unreachable) for an owner whose vote a delayed request could still give away.
    pub(crate) const IN_DOUBT: &str = "a request on a lost connection may still be executed";

    /// Whether the node was not contacted for this cause.
    pub(crate) fn is_caused_by(&self, expected: &str) -> bool {
        matches!(self, Self::Unreachable { cause } if cause == expected)
    }

    /// Whether the operation may have been executed, now or later: only `false` is a certainty.
    #[must_use]
    pub fn may_have_run(&self) -> bool {
        match self {
            Self::Timeout { .. } | Self::Disconnected { .. } => true,
            Self::Rejected { .. } => !self.is_refused_for_keys(),
            Self::Unreachable { .. }
            | Self::Unresponsive
            | Self::Overloaded { .. }
            | Self::NotAsked
            | Self::NotAdmitted { .. }
            | Self::ShutDown
            | Self::NoScript
            | Self::Unfit { .. } => false,
        }
    }

    /// Whether the rejection says that the key cannot be our lock, so that there is nothing to release: it has
    /// another type, or may not be touched. Other rejections may pass, as those of a busy server.
    pub(crate) fn is_about_the_key(&self) -> bool {
        self.is_rejection("WRONGTYPE") || self.is_forbidden_key()
    }

    /// Whether the rejection says that one of the keys may not be touched. Servers look at that before they
    /// run a command.
    pub(crate) fn is_forbidden_key(&self) -> bool {
        self.is_rejection("NOPERM No permissions to access a key")
            // Before 7.2.
            || self.is_rejection("NOPERM this user has no permissions to access one of the keys")
    }

    /// Whether the server refused a whole command, without executing it, because of one of its keys.
    pub(crate) fn is_refused_for_keys(&self) -> bool {
        self.is_forbidden_key()
            || matches!(self, Self::Rejected { message } if is_migration(message))
    }

    fn is_rejection(&self, beginning: &str) -> bool {
        matches!(self, Self::Rejected { message } if message.starts_with(beginning))
    }
}

/// Whether an error reply means that the slot is migrating and a key of the command is absent from this server.
pub(crate) fn is_migration(error: &str) -> bool {
    error.starts_with("ASK ") || error.starts_with("TRYAGAIN Multiple keys")
}

/// An answer or the reason why there is none.
pub type Outcome = Result<Answer, NodeFailure>;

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
        ballot: &Ballot,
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
        ballot: &Ballot,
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
        seen: Option<String>,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_certainly_not_sent_is_certain() {
        let sent = [
            NodeFailure::Timeout { after: Duration::ZERO },
            NodeFailure::Disconnected { cause: String::new() },
            NodeFailure::Rejected { message: "OOM command not allowed".into() },
        ];
        let unsent = [
            NodeFailure::Unreachable { cause: String::new() },
            NodeFailure::Unresponsive,
            NodeFailure::Overloaded { in_flight: 1 },
            NodeFailure::ShutDown,
            NodeFailure::NoScript,
            NodeFailure::Unfit { reason: String::new() },
        ];
        assert!(sent.iter().all(NodeFailure::may_have_run));
        assert!(!unsent.iter().any(NodeFailure::may_have_run));
    }

    #[test]
    fn only_a_key_that_cannot_be_ours_ends_a_release_by_an_error() {
        let rejected = |message: &str| NodeFailure::Rejected { message: message.into() };
        let forbidden = [
            "NOPERM No permissions to access a key",
            "NOPERM this user has no permissions to access one of the keys used as arguments",
        ];
        for of_key in ["WRONGTYPE Operation against a key"].iter().chain(&forbidden) {
            assert!(rejected(of_key).is_about_the_key(), "{of_key}");
        }
        let passing = ["BUSY Redis is busy", "LOADING", "MISCONF Errors writing", "NOPERM", "ERR"];
        let others = [
            "NOPERM User access-key-7 has no permissions to run the 'del' command",
            "NOPERM ACL failure in script: No permissions to access a key",
        ];
        for passing in passing.iter().chain(&others) {
            assert!(!rejected(passing).is_about_the_key(), "{passing}");
            assert!(rejected(passing).may_have_run(), "{passing}");
        }
        assert!(forbidden.iter().all(|message| !rejected(message).may_have_run()));
    }
}
