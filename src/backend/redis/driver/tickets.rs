//! Decides how a ticket is presented to a node.
//!
//! The driver's copy of the node's lineage may be older than the ticket, so it never ends one. Every
//! request goes to the node, which first checks the marker ID that the lineage was read with.
//!
//! A detached lock is a lock key with the value `<ticket ID>@detached lock`; `tickets.lua`
//! describes the ID and the swaps. The undo of a failed attempt stays pending like a release.
//!
//! A *lineage* is the start of a marker ID, and identifies a period in which the node has lost
//! nothing. Only the addition of the mirror and a restart that `trust_durability` covers continue
//! it under a new ID. A ticket records the lineage of each node that confirmed it within the
//! validity of its vote, and is resumed only under a marker of that lineage.
//!
//! If a holder finds a detached lock in place of its own key, that lock can only be a leftover,
//! because the holder has a quorum. An extension therefore treats it as a missing key, and the
//! repair of that key overwrites it.

use crate::{
    backend::redis::protocol::{Operation, mirror::MIRROR_PERMISSIONS},
    types::{NodeFailure, TicketId},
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
    /// Returns what to send for `requested`. Only a request that resumes a ticket is affected.
    pub(super) fn operation_to_send(
        &self,
        requested: &Operation,
    ) -> Result<Operation, NodeFailure> {
        let mut operation = requested.clone();
        let Operation::Resume { owner, epoch: lineage, .. } = &mut operation else {
            return Ok(operation);
        };

        if self.is_mirror_denied {
            // Another client would restore the detached lock, and the ticket would resume again.
            let reason = format!(
                "another client has protected its locks from eviction, so resuming a ticket requires \
                 the ACL permissions {MIRROR_PERMISSIONS}"
            );
            return Err(NodeFailure::Unfit { reason });
        }

        if self.lineage != Some(*lineage) {
            // A snapshot can revive a used ticket, so this presents one that was never issued. The
            // node reports it as missing, unless the marker ID is outdated.
            *owner = TicketId(!TicketId::of(*owner).0).attempt(*owner);
        }
        Ok(operation)
    }
}
