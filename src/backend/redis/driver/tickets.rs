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
    /// A ticket of another lineage gets an ID that the node will not find. Resuming fails if other clients
    /// use the *mirror*, the hash from which evicted locks are restored, and this client may not access it.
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
        // this one. The request is still sent, because only the node can detect that `self.lineage` is
        // outdated. If it is current, the node reports the ticket as missing.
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
