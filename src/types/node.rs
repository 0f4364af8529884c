//! The name of a node, and the result of one request to it.

use std::{fmt, sync::Arc, time::Duration};

use super::fencing_token::FencingToken;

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
    /// Not sent: the `Locker` was shut down, or its tokio runtime has ended.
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

/// What a node said: a fact, established in one atomic step on the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Answer {
    /// It did as asked: the key is set, was still ours and lives on, or was ours and is given back.
    Done,
    /// The key was ours and is deleted, and clients of the first release that wait for it were called.
    PassedOn,
    /// The key is set, with this number: larger than all that the node granted before.
    Counted(FencingToken),
    /// There is no such key (to extend or to release), or the node cannot vouch for the token.
    Missing,
    /// The key is somebody else's.
    Taken {
        /// How long the key still lives by the node's clock. `None`: it has no ttl, so it was not
        /// set by this library and only a person can remove it.
        remaining: Option<Duration>,
    },
    /// The key is somebody else's, and the node will hand it over.
    Queued {
        /// As of one that is taken.
        remaining: Option<Duration>,
    },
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
