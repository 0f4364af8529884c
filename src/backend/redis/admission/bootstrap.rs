//! A fleet that no node remembers: when its nodes may vote, and which of them are admitted together.

use super::{FOUNDING, Fleet, Founded, Known, Seen, Sight, by_clock};
use crate::{
    backend::redis::protocol::{MarkState, Marker},
    runtime::clock::Moment,
};

impl Fleet {
    /// Notes what the last look has shown of the fleet.
    pub(crate) fn note(&self, sight: &mut Sight, now: Moment, unix_ms: u64) {
        let Sight { nodes, had_own, known, .. } = sight;
        had_own.resize(self.names.len(), false);
        for (seen, had_own) in nodes.iter().zip(had_own) {
            let marker = seen.as_ref().and_then(|seen| self.marker_of(seen));
            *had_own |= marker.is_some();
            if let Some(marker) = marker.filter(|marker| marker.state == MarkState::Admitted) {
                let known = known.get_or_insert(Known { since: now, longest_ttl_ms: 0 });
                known.longest_ttl_ms = known.longest_ttl_ms.max(marker.longest());
            }
        }
        let have_markers =
            || sight.nodes.iter().flatten().all(|seen| self.marker_of(seen).is_some());
        let is_settled = if self.is_new {
            self.may_be_new(sight, now, now) == Some(true) && have_markers()
        } else {
            let looked_at = |until| sight.nodes.iter().flatten().all(|s| s.asked_at >= until);
            self.all_are_founding(sight).is_some_and(|until| now >= until && looked_at(until))
        };
        if is_settled {
            let founding = (0..self.names.len()).filter_map(|place| self.founding(place, sight));
            let ids: Vec<String> = founding.map(|(_, marker)| marker.id.clone()).collect();
            if sight.founded.ids != ids {
                let floor = by_clock(unix_ms, sight.nodes.iter().flatten()).max(sight.largest());
                sight.founded = Founded { ids, floor };
            }
            // Nobody waits for a look any more.
            sight.look_after = None;
        }
    }

    /// A waiting node that is not known to have forgotten any lock.
    pub(super) fn founding<'a>(
        &self,
        place: usize,
        sight: &'a Sight,
    ) -> Option<(&'a Seen, &'a Marker)> {
        let seen = sight.reachable(place).filter(|seen| self.is_of_process(place, seen))?;
        let marker = self.marker_of(seen)?;
        let is_founding = marker.state == MarkState::Waiting && marker.max_ttl_ms == 0;
        is_founding.then_some((seen, marker))
    }

    /// When the wait of one second ends on all nodes. `None` if a node waits for longer.
    pub(super) fn all_are_founding(&self, sight: &Sight) -> Option<Moment> {
        let ends = (0..self.names.len())
            .map(|place| self.founding(place, sight).map(|(seen, _)| seen.has_waited_at(FOUNDING)));
        ends.collect::<Option<Vec<Moment>>>()?.into_iter().max()
    }

    /// Whether all nodes can be read, and none has been admitted to this fleet. `None` if that is not known yet: a node
    /// was not reached, or was last looked at before `after`.
    pub(super) fn may_be_new(&self, sight: &Sight, after: Moment, now: Moment) -> Option<bool> {
        let mut is_known = true;
        for (seen, is_unreachable) in sight.nodes.iter().zip(&sight.unreachable) {
            let Some(seen) = seen.as_ref().filter(|seen| seen.is_reachable) else {
                let is_missing = *is_unreachable || now >= after.plus(FOUNDING);
                if is_missing {
                    return Some(false);
                }
                is_known = false;
                continue;
            };
            let marker = self.marker_of(seen);
            if !seen.facts.may_read() {
                return Some(false);
            }
            if marker.is_some_and(|marker| marker.state == MarkState::Admitted) {
                if seen.asked_at >= after {
                    return Some(false);
                }
                is_known = false;
            }
        }
        is_known.then_some(true)
    }
}
