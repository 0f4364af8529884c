//! Identifies the period in which a node has lost no writes. A ticket is only valid within it.
//!
//! A new marker ID starts a new lineage, except when a client adds the mirror, and after a restart
//! that `trust_durability` covers.

use crate::backend::redis::protocol::Marker;

/// Precedes a marker's ID and the lineage that it continues. Clients copy the line into later
/// markers, where the ID shows that it is outdated.
const CONTINUES: &str = "continues: ";

impl Marker {
    pub(super) fn lineage(&self) -> Option<u64> {
        let start = format!("{CONTINUES}{} ", self.id);
        let continued = self.others.iter().find_map(|line| line.strip_prefix(&start));
        u64::from_str_radix(continued.or(self.id.get(..16))?, 16).ok()
    }

    /// Records that the node has lost nothing since it had the marker `previous`.
    pub(super) fn continuing(self, previous: &Self) -> Self {
        let mut marker = self.with_number(CONTINUES, None);
        let line =
            previous.lineage().map(|lineage| format!("{CONTINUES}{} {lineage:x}", marker.id));
        marker.others.extend(line);
        marker
    }
}
