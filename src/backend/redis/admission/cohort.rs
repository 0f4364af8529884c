//! Identifies the nodes that a bootstrap or a fleet reset admitted together.
//!
//! Equal floors do not prove this: while tokens are ahead of the clock, a node that is readmitted
//! after data loss receives about the same floor as the others.

use crate::backend::redis::protocol::Marker;
use crate::types::fencing_token::{FLOORS_PER_MS, FLOORS_SINCE_MS};

/// Precedes the ID of a marker that a bootstrap or reset admitted. Clients copy the line into later
/// markers, where the ID shows that it is outdated.
const INITIAL: &str = "initial: ";

/// When and how a node was admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Admission {
    /// The time that the floor encodes. It is too late while tokens are ahead of the clock.
    pub(crate) unix_ms: u64,
    /// Whether a bootstrap or reset admitted the node.
    pub(crate) is_initial: bool,
}

impl Admission {
    /// Whether both nodes started with the same job records, and neither has lost any since.
    pub(crate) fn is_shared_with(self, other: Self) -> bool {
        self.is_initial && self == other
    }
}

impl Marker {
    /// Records that a bootstrap or reset admits the node with this marker.
    pub(crate) fn into_initial(self) -> Self {
        let mut marker = self.with_number(INITIAL, None);
        marker.others.push(marker.initial_line());
        marker
    }

    pub(super) fn admission(&self) -> Admission {
        Admission {
            unix_ms: self.floor.div_euclid(FLOORS_PER_MS).saturating_add(FLOORS_SINCE_MS),
            is_initial: self.others.contains(&self.initial_line()),
        }
    }

    fn initial_line(&self) -> String {
        format!("{INITIAL}{}", self.id)
    }
}
