//! Chooses the floor of a node that is being admitted. The node only issues tokens above it.

use super::{InspectedNode, UNOBSERVED_TOKENS, by_clock};
use crate::{
    backend::redis::{protocol::MarkState, safety::fencing},
    runtime::Moment,
    types::FencingToken,
};

/// The lead of the tokens, half a second, up to which the clock still counts as accurate.
const MAX_SKEW: u64 = 1 << 20;
/// The margin for such a lead. It is small because each node can add it, which uses up [`MAX_SKEW`].
const SKEW_MARGIN: u64 = 1 << 17;

impl InspectedNode<'_> {
    /// Returns a floor that covers every issued token. It follows the clock unless that is behind.
    ///
    /// If too few nodes were read, this relies on an accurate clock, and the margin is only an estimate.
    pub(crate) fn floor(self, until: Moment) -> u64 {
        let by_clock = self.floor_by_clock(until);
        let largest = self.view.largest();

        let others: Vec<_> = (0..self.fleet.names.len())
            .filter(|other| *other != self.index)
            .map(|other| self.token_bound(other, until))
            .collect();
        let has_read_enough = !others.is_empty() && fencing::floor(largest, &others).is_some();

        // The margin for tokens that this client has not observed.
        let unobserved = if has_read_enough || by_clock >= largest {
            0
        } else if largest.saturating_sub(by_clock) < MAX_SKEW {
            // The full margin leads the clock by 8 s, in which a loss of all data would lower the tokens.
            // Clock readings that differ by milliseconds must not cause that.
            SKEW_MARGIN
        } else {
            UNOBSERVED_TOKENS
        };
        by_clock.max(largest.saturating_add(unobserved)).min(FencingToken::MAX.get())
    }

    /// Derives a floor from the clocks of the client, this node, and the nodes inspected from `since` on.
    fn floor_by_clock(self, since: Moment) -> u64 {
        let fresh = (0..self.fleet.names.len()).filter_map(|index| {
            let observed = self.view.reachable(index)?;
            (index == self.index || observed.requested_at >= since).then_some(&observed.info)
        });
        by_clock(self.at.unix_ms, fresh)
    }

    /// Returns the bound on another node's tokens, if it votes and was inspected from `since` on.
    fn token_bound(self, other: usize, since: Moment) -> Option<u64> {
        let observed = self.fleet.marked_process(other, self.view)?;
        let is_admitted = self.fleet.marker_of(observed)?.state == MarkState::Admitted;
        if is_admitted && observed.requested_at >= since { observed.largest() } else { None }
    }
}
