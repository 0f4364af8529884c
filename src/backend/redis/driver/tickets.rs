//! Decides how a ticket is presented to a node.
//!
//! A *detached lock* is held by no client. Its key has the value `<ticket ID>@detached lock`, and a client
//! *resumes* it by presenting the *ticket* with that ID. `tickets.lua` describes the ID and the swaps.
//! The undo of a failed attempt stays pending like a release.
//!
//! A node's *marker* records its admission to vote. The start of the marker's ID is the *lineage*, which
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
    backend::redis::protocol::{Operation, mirror::MIRROR_PERMISSIONS},
    types::{NodeFailure, OwnerId, TicketId},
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
    /// Returns the operation to send for `requested`, which is unchanged unless it resumes a ticket.
    ///
    /// If the ticket is of another lineage, the result is a request that cannot resume it. Fails if other
    /// clients use the mirror, and this client may not access it.
    pub(super) fn operation_to_send(
        &self,
        requested: &Operation,
    ) -> Result<Operation, NodeFailure> {
        let mut operation = requested.clone();
        let Operation::Resume { owner, epoch: lineage, .. } = &mut operation else {
            return Ok(operation);
        };

        if self.is_mirror_denied {
            // The detached lock would stay in the mirror. Another client would restore it from there, and
            // the ticket could be used twice.
            let reason = format!(
                "another client has protected its locks from eviction, so resuming a ticket requires \
                 the ACL permissions {MIRROR_PERMISSIONS}"
            );
            return Err(NodeFailure::Unfit { reason });
        }

        // A node with another lineage may have restored a used ticket from a snapshot, so it must not resume
        // this one. But failing here could reject a valid ticket, because `self.lineage` may be outdated.
        // So send a request that cannot match, to have the node check the marker ID that accompanies it:
        // - If that ID is outdated, the node refuses the request, and the driver reads the new lineage.
        // - If it is current, the node reports the ticket as missing, which is then the right answer.
        if self.lineage != Some(*lineage) {
            *owner = with_unissued_ticket(*owner);
        }
        Ok(operation)
    }
}

/// Inverts the bits of the ticket ID within `owner`, so that it names a ticket that was never issued.
fn with_unissued_ticket(owner: OwnerId) -> OwnerId {
    let TicketId(issued) = TicketId::of(owner);
    TicketId(!issued).attempt(owner)
}
