//! Decides how a ticket is presented to a node.
//!
//! The driver's copy of the node's lineage may be older than the ticket, so it never ends one. Every
//! request goes to the node, which first checks the marker ID that the lineage was read with.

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
    pub(super) fn present(&self, requested: &Operation) -> Result<Operation, NodeFailure> {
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
