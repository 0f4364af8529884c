//! The decisions of a fleet reset.

use std::{collections::BTreeSet, time::Duration};

use super::ResetError;
use crate::{
    backend::redis::{
        admission::{UNOBSERVED_TOKENS, V1_MAX_TTL_MS, clock_floor, refusal::RETIRED},
        protocol::{Facts, Marker},
    },
    types::{
        fencing_token::FencingToken,
        majority::quorum,
        node::NodeName,
        options::{DEFAULT_TTL, millis},
    },
};

/// The state of the reachable old and new nodes.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) nodes: Vec<(NodeName, Facts)>,
    /// The old nodes that could not be reached, and why.
    pub(super) unreachable: Vec<(NodeName, String)>,
}

pub(super) fn marker(info: &Facts) -> Option<Marker> {
    info.marker.as_deref().and_then(Marker::parse)
}

impl Survey {
    fn markers(&self) -> impl Iterator<Item = Marker> {
        self.nodes.iter().filter_map(|(_, info)| marker(info))
    }

    /// Checks that no node of an old fleet was left out, because it could hold locks or records.
    pub(super) fn check_members(&self) -> Result<(), ResetError> {
        let listed: BTreeSet<&str> = (self.nodes.iter().map(|(name, _)| name))
            .chain(self.unreachable.iter().map(|(name, _)| name))
            .map(NodeName::as_str)
            .collect();
        for Marker { members, .. } in self.markers() {
            // A single node may have any name.
            let is_list: bool = members != RETIRED && members.contains(',');
            if is_list && !members.split(',').all(|member| listed.contains(member)) {
                return Err(ResetError::UnlistedNodes { members });
            }
        }
        Ok(())
    }

    /// The longest TTL of any lock that a fleet of `old_nodes` nodes may have granted.
    pub(super) fn longest_ttl(&self, old_nodes: usize, max_ttl: Option<Duration>) -> Duration {
        let recorded: Option<u64> = self.markers().map(|marker| marker.quarantine_ms()).max();
        // Only a quorum is certain to have recorded each TTL.
        let unknown: u64 =
            if self.unreachable.len() >= quorum(old_nodes) { V1_MAX_TTL_MS } else { 0 };
        let longest: u64 = recorded.unwrap_or(millis(DEFAULT_TTL)).max(unknown);
        Duration::from_millis(longest).max(max_ttl.unwrap_or_default())
    }

    /// Checks that no client has issued tokens or written a marker since `earlier`.
    pub(super) fn check_unchanged(&self, earlier: &Self) -> Result<(), ResetError> {
        let states = |survey: &Self| -> BTreeSet<(NodeName, Option<String>, Option<u64>)> {
            let nodes = survey.nodes.iter();
            nodes.map(|(name, info)| (name.clone(), info.marker.clone(), info.max)).collect()
        };
        match states(self).symmetric_difference(&states(earlier)).next() {
            Some((node, ..)) => Err(ResetError::Changed { node: node.clone() }),
            None => Ok(()),
        }
    }

    /// A token floor above every token of the old fleet.
    pub(super) fn floor(&self, unix_ms: u64) -> u64 {
        let infos = || self.nodes.iter().map(|(_, info)| info);
        let floors = self.markers().map(|marker| marker.floor);
        let largest: u64 = infos().filter_map(|info| info.max).chain(floors).fold(0, u64::max);
        let earliest: u64 = infos().filter_map(|info| info.unix_ms).fold(unix_ms, u64::min);
        let margin: u64 = if self.unreachable.is_empty() { 1 } else { UNOBSERVED_TOKENS };
        clock_floor(earliest).max(largest.saturating_add(margin)).min(FencingToken::MAX.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reset_assumes_the_worst_about_an_unreachable_quorum() {
        let seconds: fn(u64) -> Duration = Duration::from_secs;
        let mut survey: Survey = Survey::default();
        survey.unreachable.push((NodeName::new("a"), String::new()));
        assert_eq!(survey.longest_ttl(3, None), seconds(10));
        assert_eq!(survey.longest_ttl(1, None), seconds(60));
        assert_eq!(survey.longest_ttl(1, Some(seconds(90))), seconds(90));
        assert_eq!(survey.floor(0), UNOBSERVED_TOKENS);
    }
}
