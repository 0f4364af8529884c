//! Decides how a ticket is presented to a node.
//!
//! A *detached lock* is held by no client. Its key has the value `<ticket ID>@detached lock`, and a client
//! *resumes* it by presenting the *ticket* with that ID. `tickets.lua` describes the ID and the swaps.
//! The undo of a failed attempt stays pending like a release.
//!
//! The start of a node's marker ID is the *lineage*, which
//! identifies a period in which the node has lost no data. A ticket records the lineage of each node that
//! confirmed the ticket within the validity of its vote. A node may only resume the ticket while it still
//! has that lineage.
//!
//! A new marker ID continues the lineage in only two cases: a restart that `trust_durability` covers,
//! and the addition of the *mirror*, the hash from which evicted locks are restored.
//!
//! If a holder finds a detached lock in place of its own key, that lock can only be a leftover,
//! because the holder has a quorum. An extension therefore treats it as a missing key, and the
//! repair of that key overwrites it.

use crate::{
    backend::redis::{
        protocol::{Operation, mirror::MIRROR_PERMISSIONS},
        safety::Request,
    },
    types::NodeFailure,
};

/// What a driver knows about the tickets that its node can honour.
#[derive(Debug, Default)]
pub(super) struct Tickets {
    /// The lineage of the marker whose ID accompanies votes.
    pub(super) lineage: Option<u64>,
    /// Whether other clients use the mirror, but this one cannot.
    pub(super) is_mirror_denied: bool,
}

impl Tickets {
    /// Returns the request to send for `requested`, which is unchanged unless it resumes a ticket.
    ///
    /// If the ticket is of another lineage, the result is a request that cannot resume it. Fails if other
    /// clients use the mirror, and this client may not access it.
    pub(super) fn request_to_send(&self, requested: &Request) -> Result<Request, NodeFailure> {
        if self.is_mirror_denied && matches!(requested.operation(), Operation::Resume { .. }) {
            // The detached lock would stay in the mirror. Another client would restore it from there, and
            // the ticket could be used twice.
            let reason = format!(
                "another client has protected its locks from eviction, so resuming a ticket requires \
                 the ACL permissions {MIRROR_PERMISSIONS}"
            );
            return Err(NodeFailure::Unfit { reason });
        }
        Ok(requested.for_lineage(self.lineage))
    }
}
