//! Identifies the nodes that a bootstrap or a fleet reset admitted together.
//!
//! Equal floors do not prove this: while tokens are ahead of the clock, a node that is readmitted
//! after data loss receives about the same floor as the others.
//!
//! Nodes with the marker line `initial` and the same floor have lost no job records, and copy none
//! to each other.

use crate::backend::redis::{
    protocol::{MarkState, Marker},
    safety::admission::Observation,
};
use crate::types::fencing_token::{FLOORS_PER_MS, FLOORS_SINCE_MS};

/// When and how a node was admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AdmissionRecord {
    /// The time that the floor encodes. It is too late while tokens are ahead of the clock.
    pub(crate) unix_ms: u64,
    /// Whether a bootstrap or reset admitted the node.
    pub(crate) is_initial: bool,
}

impl AdmissionRecord {
    /// Whether both nodes started with the same job records, and neither has lost any since.
    pub(crate) fn is_shared_with(self, other: Self) -> bool {
        self.is_initial && self == other
    }
}

impl Observation {
    /// Returns the admission of the node's current server process, if it has one.
    pub(super) fn admission(&self) -> Option<AdmissionRecord> {
        let marker = self.marker.as_ref()?;
        let is_admitted = marker.state == MarkState::Admitted && marker.run_id == self.info.run_id;
        is_admitted.then(|| marker.admission())
    }
}

impl Marker {
    pub(super) fn admission(&self) -> AdmissionRecord {
        AdmissionRecord {
            unix_ms: self.floor.div_euclid(FLOORS_PER_MS).saturating_add(FLOORS_SINCE_MS),
            is_initial: self.is_initial(),
        }
    }
}
