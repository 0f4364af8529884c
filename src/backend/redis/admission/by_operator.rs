//! The markers that `fleet admit` writes.

use super::{
    At, Fleet, FleetView, Node, Refusal, V1_MAX_TTL_MS, Verdict, by_clock,
    long_ttl::{CLEARED, HELD},
};
use crate::{
    backend::redis::protocol::{MarkState, Marker},
    types::owner_id::OwnerId,
};

impl Marker {
    /// Returns the longest TTL that a holder has reported to a waiting `fleet admit`.
    pub(crate) fn held_ttl_ms(&self) -> u64 {
        self.number(HELD).unwrap_or(0)
    }
}

/// Returns the line that identifies one `fleet admit`. It begins like the [`HELD`] number, so that a
/// client of any release removes it when it replaces that number.
fn command_line(command: OwnerId) -> String {
    format!("{HELD}announced by {command}")
}

impl Fleet {
    /// Returns the node's marker after a client's next step, or `None` if it was not inspected.
    fn next_marker(
        &self,
        index: usize,
        view: &FleetView,
        at: &At,
    ) -> Result<Option<Marker>, Refusal> {
        match self.verdict(index, view, at) {
            Verdict::Refused(refusal) => Err(refusal),
            Verdict::Unknown => Ok(None),
            Verdict::Write(marker) => Ok(Some(*marker)),
            Verdict::Vote | Verdict::Wait { .. } | Verdict::InspectOthers { .. } => {
                Ok(view.reachable(index).and_then(|observed| observed.marker.clone()))
            }
        }
    }

    /// Returns the marker that announces the wait for `view.requested_ms`. It shortens no quarantine,
    /// and begins one if the node may have lost data. It erases the objections to an earlier command,
    /// which therefore fails.
    pub(crate) fn announcement(
        &self,
        index: usize,
        view: &FleetView,
        at: &At,
        command: OwnerId,
    ) -> Result<Option<Marker>, Refusal> {
        let Some(marker) = self.next_marker(index, view, at)? else { return Ok(None) };
        let mut marker = marker.with_number(HELD, Some(view.requested_ms));
        marker.others.push(command_line(command));
        Ok(Some(marker))
    }

    /// Returns the marker that admits the node with no TTL above `view.requested_ms`, or `None` if the
    /// node may have lost data since it received the marker with the ID `announced`, or another
    /// command has replaced the announcement of this `command`.
    ///
    /// The nodes in `view` must have been inspected at `at.now`, after the wait.
    pub(crate) fn cleared_marker(
        &self,
        index: usize,
        view: &FleetView,
        at: &At,
        announced: &str,
        command: OwnerId,
        clearing: u64,
    ) -> Result<Option<Marker>, Refusal> {
        let marker = self.next_marker(index, view, at)?.filter(|marker| marker.id == announced);
        let marker = marker.filter(|marker| marker.others.contains(&command_line(command)));
        let Some((marker, observed)) = marker.zip(view.reachable(index)) else { return Ok(None) };
        let floor = match marker.state {
            MarkState::Admitted => marker.floor,
            MarkState::Waiting => Node { fleet: self, view, at, index, observed }.floor(at.now),
        };
        let marker = Marker {
            // Clients must not request a vote with a TTL that only the old marker covered.
            id: at.new_id.clone(),
            state: MarkState::Admitted,
            max_ttl_ms: view.requested_ms.max(V1_MAX_TTL_MS),
            floor,
            longest_ttl_ms: Some(view.requested_ms),
            released_max_ttl_ms: None,
            ..marker.without_quarantine_lines()
        };
        Ok(Some(marker.with_number(HELD, None).with_number(CLEARED, Some(clearing))))
    }

    /// Returns a number above that of every earlier `fleet admit`. It follows the clock, because the
    /// nodes may have lost the earlier numbers.
    pub(crate) fn next_clearing(&self, view: &FleetView, unix_ms: u64) -> u64 {
        let latest = self.markers(view).filter_map(|marker| marker.number(CLEARED)).max();
        let infos = view.nodes.iter().flatten().map(|observed| &observed.info);
        by_clock(unix_ms, infos).max(latest.unwrap_or(0).saturating_add(1))
    }
}
