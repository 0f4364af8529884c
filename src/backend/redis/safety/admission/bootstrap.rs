//! Bootstraps a new fleet: decides when its nodes may vote and which are admitted together.
//!
//! If no server process in the fleet has ever had a marker, the client waits 1 s, inspects all
//! nodes again and admits them together. A flush leaves the script cache, so a cached script shows
//! that a process has had a marker. One script exists only for this purpose. It is never sent with
//! `EVAL`, because newer servers evict such scripts.
//!
//! The first marker is not written while refused nodes prevent a quorum, because the marker of a
//! mistaken list would make its node refuse the corrected one. An unreachable node does not delay the marker,
//! which is the only record that the nodes did not start together.
//!
//! Servers that have restarted empty or been replaced look new too. If any remote server is *young*,
//! the client therefore waits for the default TTL plus drift instead. The wait starts with the
//! marker, because a predecessor can have granted locks while its replacement was already running.

use std::time::Duration;

use super::{BOOTSTRAP_WAIT, Bootstrapped, Fleet, FleetView, Known, Observation, by_clock};
use crate::{
    backend::redis::protocol::{MarkState, Marker},
    runtime::Moment,
    types::{DEFAULT_TTL, millis},
};

/// Whether the inspections are consistent with a new fleet. Across nodes, the later variant prevails.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Newness {
    LooksNew,
    Undecided,
    MayBeUsed,
}

impl Fleet {
    /// Updates the fleet-wide state in `view` from the latest observations.
    pub(super) fn note(&self, view: &mut FleetView, now: Moment, unix_ms: u64) {
        self.note_own_markers(view, now);
        self.note_ttls(view);
        self.note_removals(view);
        self.note_other_lists(view, now);
        if self.is_bootstrap_settled(view, now) {
            self.note_bootstrap(view, unix_ms);
        }
    }

    /// Records which nodes have had this fleet's marker, and when an admitted one was first observed.
    fn note_own_markers(&self, view: &mut FleetView, now: Moment) {
        let FleetView { nodes, had_own, known, .. } = view;
        had_own.resize(self.names.len(), false);
        for (observed, had_own) in nodes.iter().zip(had_own) {
            let marker = observed.as_ref().and_then(|observed| self.marker_of(observed));
            *had_own |= marker.is_some();
            if marker.map(|marker| marker.state) == Some(MarkState::Admitted) {
                known.get_or_insert(Known { since: now });
            }
        }
    }

    /// Whether the bootstrapping nodes may be admitted now.
    fn is_bootstrap_settled(&self, view: &FleetView, now: Moment) -> bool {
        // A fleet that is declared as new does not wait. Its nodes must confirm that, and have their markers.
        if self.is_new {
            if self.newness(view, now, now) != Newness::LooksNew {
                return false;
            }
            return view.nodes.iter().flatten().all(|observed| self.marker_of(observed).is_some());
        }

        // Any other fleet waits, and all its nodes must then be inspected again.
        let Some(deadline) = self.bootstrap_deadline(view) else { return false };
        if now < deadline {
            return false;
        }
        view.nodes.iter().flatten().all(|observed| observed.requested_at >= deadline)
    }

    /// Records the nodes that are admitted together, and chooses their floor once.
    fn note_bootstrap(&self, view: &mut FleetView, unix_ms: u64) {
        let bootstrapping =
            (0..self.names.len()).filter_map(|index| self.bootstrapping(index, view));
        let ids: Vec<String> = bootstrapping.map(|(_, marker)| marker.id.clone()).collect();
        if view.bootstrapped.ids != ids {
            let infos = view.nodes.iter().flatten().map(|observed| &observed.info);
            let floor = by_clock(unix_ms, infos).max(view.largest());
            view.bootstrapped = Bootstrapped { ids, floor };
            // The bootstrap needs no further inspection. This happens only once, because another
            // verdict would repeat its request, which wakes the drivers without end.
            view.inspect_after = None;
        }
    }

    /// Returns the node's observation and marker if it is quarantined with no known loss of locks.
    pub(super) fn bootstrapping<'a>(
        &self,
        index: usize,
        view: &'a FleetView,
    ) -> Option<(&'a Observation, &'a Marker)> {
        let observed = self.marked_process(index, view)?;
        let marker = self.marker_of(observed)?;
        let is_bootstrapping = marker.state == MarkState::Waiting && marker.max_ttl_ms == 0;
        is_bootstrapping.then_some((observed, marker))
    }

    /// Whether a protocol v1 client may be about to admit the nodes. It does so only if none has been
    /// admitted, and the text of their waiting markers is unchanged.
    pub(super) fn may_be_v1_bootstrap(&self, view: &FleetView, now: Moment) -> bool {
        let has_recent_v1_marker = |observed: &Observation| {
            let Some(marker) = self.marker_of(observed) else { return false };
            marker.state == MarkState::Waiting
                && marker.longest_ttl_ms.is_none()
                && now < observed.has_waited_at(BOOTSTRAP_WAIT)
        };
        self.is_new && view.nodes.iter().flatten().any(has_recent_v1_marker)
    }

    /// Returns when the bootstrap wait ends on all nodes, or `None` if any is not bootstrapping.
    pub(super) fn bootstrap_deadline(&self, view: &FleetView) -> Option<Moment> {
        let wait = self.bootstrap_wait(view);
        let mut latest_end = None;
        for index in 0..self.names.len() {
            let (observed, _marker) = self.bootstrapping(index, view)?;
            let end = observed.has_waited_at(wait);
            latest_end = latest_end.max(Some(end));
        }
        latest_end
    }

    /// Returns how long the nodes of a fleet that looks new are quarantined.
    pub(super) fn bootstrap_wait(&self, view: &FleetView) -> Duration {
        match self.predecessor_ttl(view) {
            Some(ttl) => self.with_drift(ttl).max(BOOTSTRAP_WAIT),
            None => BOOTSTRAP_WAIT,
        }
    }

    /// Returns the assumed TTL of the locks on a young server's predecessor, if any server is young.
    ///
    /// A long `max_ttl` is not covered, because it would make new servers unusable for that long.
    pub(crate) fn predecessor_ttl(&self, view: &FleetView) -> Option<Duration> {
        let has_young_node = view.nodes.iter().flatten().any(|observed| observed.is_young);
        if self.is_new || !has_young_node {
            return None;
        }
        Some(self.max_ttl.map_or(DEFAULT_TTL, |max_ttl| max_ttl.min(DEFAULT_TTL)))
    }

    /// Lengthens a quarantine that replaces a bootstrap, so that a short TTL cannot bypass its wait.
    pub(super) fn covering_predecessor(&self, mut marker: Marker, view: &FleetView) -> Marker {
        let Some(ttl) = self.predecessor_ttl(view) else { return marker };
        marker.max_ttl_ms = marker.max_ttl_ms.max(millis(ttl));
        if view.known.is_none() { marker.into_young() } else { marker }
    }

    /// Returns whether all nodes are readable and none has been admitted to this fleet.
    ///
    /// The result is `Undecided` if a node is still connecting, or an admitted node has not been inspected
    /// since `after`.
    pub(super) fn newness(&self, view: &FleetView, after: Moment, now: Moment) -> Newness {
        // A node that is still connecting gets `BOOTSTRAP_WAIT` before it counts as missing.
        let is_overdue = now >= after.plus(BOOTSTRAP_WAIT);

        let mut of_fleet = Newness::LooksNew;
        for (node, is_unreachable) in view.nodes.iter().zip(&view.unreachable) {
            let reachable = node.as_ref().filter(|observed| observed.is_reachable);
            let of_node = if let Some(observed) = reachable {
                self.newness_of(observed, after)
            } else if *is_unreachable || is_overdue {
                // A missing node may have been admitted.
                Newness::MayBeUsed
            } else {
                Newness::Undecided
            };
            of_fleet = of_fleet.max(of_node);
        }
        of_fleet
    }

    fn newness_of(&self, observed: &Observation, after: Moment) -> Newness {
        let marker = self.marker_of(observed);
        if !observed.info.may_read() {
            return Newness::MayBeUsed;
        }
        if marker.is_some_and(|marker| marker.state == MarkState::Admitted) {
            if observed.requested_at >= after {
                return Newness::MayBeUsed;
            }
            // This inspection predates `after`, so the node may have lost its admitted marker since.
            return Newness::Undecided;
        }
        Newness::LooksNew
    }
}
