//! What a fleet reset records in a marker.
//!
//! A node that no client may use has a sentence in place of its member list. The sentence contains
//! a comma and matches no list, so clients and resets of every release refuse the node and print it.
//!
//! - `none, suspended by a fleet reset of <nodes>`: the node is in the new list and is not yet
//!   admitted. A repeated reset must list all these old and new nodes.
//! - `none, retired by a fleet reset in favour of <nodes>`: the node was removed. Each successor is
//!   followed by `/<database>` unless that is 0, and the list by `with key_prefix "<prefix>"` if
//!   the prefix changed. A later reset that lists the node must also list these successors, or
//!   return it from a fleet that descends from them.
//!
//! The line `resets` shows that descent, with the numbers of the latest eight resets. A client that
//! has observed a node's removal refuses the node until its marker records that reset or a later
//! one, and names the client's fleet.

use crate::backend::redis::protocol::Marker;

/// The member list of a removed node whose successors are unknown. Without the comma, any
/// single-node client would accept it.
const RETIRED: &str = "none, retired by a fleet reset";
/// Precedes the nodes that replaced a removed node. Each name is followed by `/<database>`, unless
/// that is 0, and the list by the key prefix if the reset changed it.
pub(crate) const RETIRED_FOR: &str = "none, retired by a fleet reset in favour of ";
/// Precedes all old and new nodes of a reset that has not yet admitted this node.
pub(crate) const SUSPENDED_WITH: &str = "none, suspended by a fleet reset of ";

/// The meaning of a marker's member list. All lists are comma-separated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Membership<'a> {
    /// The node belongs to a fleet of these nodes.
    Member(&'a str),
    /// An unfinished reset of these nodes is about to admit the node.
    Suspended(&'a str),
    /// A reset replaced the node with these successors, if it recorded them.
    Retired(Option<&'a str>),
}

/// Tells the user of a retired node what to configure. A URL that is guessed from a name may lead to
/// an empty database, where the client would bootstrap a second fleet.
pub(crate) fn advice(successors: Option<&str>) -> String {
    let names = successors.map(|names| format!(" ({names}; these are names, not URLs)"));
    let names = names.unwrap_or_default();
    format!("use the new node list{names} by copying the configuration of the current clients")
}

impl Marker {
    pub(crate) fn membership(&self) -> Membership<'_> {
        if let Some(successors) = self.members.strip_prefix(RETIRED_FOR) {
            Membership::Retired(Some(successors))
        } else if let Some(nodes) = self.members.strip_prefix(SUSPENDED_WITH) {
            Membership::Suspended(nodes)
        } else if self.members == RETIRED {
            Membership::Retired(None)
        } else {
            Membership::Member(&self.members)
        }
    }

    /// Returns the numbers of the resets that led to this marker.
    pub(crate) fn resets(&self) -> impl Iterator<Item = u64> {
        self.resets.iter().copied().chain((self.members == RETIRED).then_some(self.floor))
    }
}
