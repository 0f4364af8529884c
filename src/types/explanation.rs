//! Why an operation on a lock has failed, and what the caller can do about it.

use std::time::Duration;

use super::remedy::Remedy;

/// The part of an error that concerns the whole call, instead of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Explanation {
    /// The start of the message, such as `cannot acquire "a": `.
    pub(crate) action: String,
    pub(crate) cause: Cause,
    /// Replaces "held by another owner".
    pub(crate) holder: Option<String>,
    /// Whether the call has ended at its wait timeout.
    pub(crate) has_timed_out: bool,
    /// Whether a quorum of the nodes has named the same other owner.
    pub(crate) shows_holder: bool,
}

/// What the client knows about a failure, beyond the outcome on each node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Cause {
    #[default]
    Unknown,
    /// The caller runs under the lock that it has requested.
    Nesting,
    /// The holder is so old that a longer wait is unlikely to help.
    StuckHolder,
    /// Several holders, of unknown age, block the call.
    SeveralHolders,
    /// A node that has refused the request is quarantined.
    Quarantine,
    /// The nodes are unavailable, and no option of the client would help.
    Outage,
    /// A node has not replied on a connection that was idle while the process was frozen.
    IdleConnection,
    /// The lock has reached this `max_hold` before its TTL.
    MaxHold(Duration),
}

impl Explanation {
    /// Returns the advice for a held lock, as a suffix for the message.
    pub(super) fn contention_advice(&self) -> &'static str {
        match self.cause {
            Cause::StuckHolder => {
                "; if the holder is stuck, end it with revoke, and limit later holders with max_hold"
            }
            _ if !self.has_timed_out => "",
            Cause::Nesting => "",
            Cause::SeveralHolders => {
                "; if a holder is stuck, find it with holders, end it with revoke, and set max_hold; to wait longer, raise wait_timeout"
            }
            Cause::Unknown
            | Cause::Quarantine
            | Cause::Outage
            | Cause::IdleConnection
            | Cause::MaxHold(_) => "; to wait longer, raise wait_timeout",
        }
    }

    /// Returns the advice for a missing quorum, as a suffix for the message.
    pub(super) fn outage_advice(&self, has_slow_node: bool) -> String {
        if self.cause == Cause::Quarantine {
            let raise = if self.has_timed_out { "raise wait_timeout, or " } else { "" };
            format!("; {raise}{}", Remedy::AwaitQuarantine)
        } else if self.cause == Cause::IdleConnection {
            "; the connection was idle for a long time, and a retry will use a new one".to_owned()
        } else if has_slow_node && self.cause != Cause::Outage {
            "; if a node is slow rather than down, raise node_timeout".to_owned()
        } else {
            String::new()
        }
    }
}
