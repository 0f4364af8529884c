//! Decides whether a ticket may be presented to a node.
//!
//! The node checks a matching lineage itself, as part of the admission epoch. A mismatch ends the
//! ticket, so it only counts if the inspection that found it started after the request was made.

use crate::{
    backend::redis::protocol::mirror::MIRROR_PERMISSIONS,
    types::node::{Answer, NodeFailure, Outcome},
};

/// What to do with a request that resumes a ticket.
pub(super) enum Check {
    Send,
    /// The latest inspection may be older than the ticket.
    Inspect,
    Answer(Outcome),
}

/// What a driver knows about the tickets that its node can honour.
#[derive(Debug, Default)]
pub(super) struct Tickets {
    /// The lineage of the marker that the admission epoch names.
    pub(super) lineage: Option<u64>,
    is_mirror_denied: bool,
    /// The number of inspections that have started.
    started: u64,
    /// The number of the latest inspection that succeeded.
    inspected: u64,
}

impl Tickets {
    pub(super) fn inspecting(&mut self) {
        self.started = self.started.saturating_add(1);
    }

    pub(super) fn inspected(&mut self, is_mirror_denied: bool) {
        (self.inspected, self.is_mirror_denied) = (self.started, is_mirror_denied);
    }

    /// Returns the number of inspections that have started.
    pub(super) fn inspections(&self) -> u64 {
        self.started
    }

    /// Checks a ticket's lineage, for a request that was made after this many `inspections`.
    pub(super) fn check(&self, lineage: u64, inspections: u64) -> Check {
        if self.is_mirror_denied {
            // Another client would restore the detached lock, and the ticket would resume again.
            let reason = format!(
                "other clients protect its locks from eviction, so resuming a ticket requires the \
                 ACL permissions {MIRROR_PERMISSIONS}"
            );
            Check::Answer(Err(NodeFailure::Unfit { reason }))
        } else if self.lineage == Some(lineage) {
            Check::Send
        } else if self.inspected > inspections {
            // The node may have lost writes since, and a snapshot can revive a used ticket.
            Check::Answer(Ok(Answer::Missing))
        } else {
            Check::Inspect
        }
    }
}
