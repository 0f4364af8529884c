//! How a marker names its shard of a sharded Cluster.
//!
//! The marker's member list is `shard <index>, with shards=<count>`. It has a comma and matches no
//! list of nodes, so clients of every release refuse it unless they have the same layout.

use super::Marker;
use crate::types::NodeName;

pub(crate) const MAX_SHARDS: usize = 16;

const WITH_COUNT: &str = ", with shards=";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shard {
    pub(crate) index: usize,
    pub(crate) count: usize,
}

impl Shard {
    pub(crate) fn all(count: usize) -> impl Iterator<Item = Self> {
        (0..count).map(move |index| Self { index, count })
    }

    pub(crate) fn name(self) -> NodeName {
        NodeName::new(&format!("shard {}", self.index))
    }

    pub(crate) fn members(self) -> String {
        format!("{}{WITH_COUNT}{}", self.name(), self.count)
    }
}

impl Marker {
    /// Returns the number of shards, if a sharded client wrote this marker.
    pub(crate) fn shard_count(&self) -> Option<usize> {
        self.members.split_once(WITH_COUNT)?.1.parse().ok()
    }
}
