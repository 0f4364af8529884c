//! Keeps a changed node list from starting a second fleet on the servers that it adds.
//!
//! The added servers can be a quorum of the new list while the others are still a quorum of the old
//! one. Until a fleet's *first admission*, a client therefore applies these rules:
//!
//! 1. Another list's marker on any node [refuses all nodes](Fleet::check_other_lists).
//! 2. The refusal [outlasts that marker](Fleet::refusal_outlasts), because a server that loses its data
//!    does not end the other list's locks. Its running clients also get the time to mark the server again.
//! 3. A quarantine that an earlier client began [counts](InspectedNode::first_admission_at) only if it
//!    has elapsed on every node. That client may have been refused by a node that has not replied yet.
//!
//! An admitted fleet tolerates a foreign minority instead, so that a stray client cannot stop it.

use std::time::Duration;

use super::{Fleet, FleetView, InspectedNode, Refusal, refusal::foreign, view::OtherList};
use crate::{
    backend::redis::protocol::{Marker, marker::reset_record::Membership},
    runtime::Moment,
    types::{DEFAULT_TTL, NodeName, quorum},
};

impl Fleet {
    /// Whether nothing shows that this fleet has ever had an admitted node. Only an admission sets a floor.
    pub(crate) fn awaits_first_admission(&self, view: &FleetView) -> bool {
        !self.is_new && view.known.is_none() && self.markers(view).all(|marker| marker.floor == 0)
    }

    /// Records the markers of other lists in the latest observations, even those of unreachable nodes.
    pub(super) fn note_other_lists(&self, view: &mut FleetView, now: Moment) {
        // 1. Only a first admission depends on other lists.
        if !self.awaits_first_admission(view) {
            view.other_list = None;
            return;
        }

        // 2. Presume that the marker of the earlier evidence is gone. Step 3 corrects that.
        if let Some(evidence) = &mut view.other_list {
            evidence.gone_since.get_or_insert(now);
        }

        // 3. Each marker of another list replaces the evidence, but never shortens how long it holds.
        for (node, observed) in self.names.iter().zip(&view.nodes) {
            let Some(observed) = observed else { continue };
            let Some(marker) = &observed.marker else { continue };
            let is_own_marker = self.marker_of(observed).is_some();
            if is_own_marker {
                continue;
            }

            let mut outlasts = self.refusal_outlasts(node, marker);
            if let Some(earlier) = &view.other_list {
                outlasts = outlasts.max(earlier.outlasts);
            }
            view.other_list = Some(OtherList {
                node: node.clone(),
                marker: marker.clone(),
                is_reachable: observed.is_reachable,
                gone_since: None,
                outlasts,
            });
        }

        // 4. Discard the evidence once its marker has been gone for that long.
        let Some(evidence) = &view.other_list else { return };
        let still_holds =
            evidence.gone_since.is_none_or(|gone| now.since(gone) < evidence.outlasts);
        if !still_holds {
            view.other_list = None;
        }
    }

    /// Returns how long the fleet of `marker` may hold locks after `node` has lost its data.
    fn refusal_outlasts(&self, node: &NodeName, marker: &Marker) -> Duration {
        // The other fleet can keep granting locks if it has a quorum on servers that this client does
        // not observe.
        if let Membership::Member(list) = marker.membership() {
            let fleet_size = list.split(',').count();
            let unlisted = list.split(',').filter(|member| !self.lists(member)).count();
            let has_own_quorum = unlisted >= quorum(fleet_size);

            // An address may lead to an unrelated server only for a moment.
            let is_related = list.split(',').any(|member| member == node.as_str());
            // Only an admission sets a floor.
            let was_admitted = marker.floor > 0;
            if has_own_quorum && is_related && was_admitted {
                return Duration::MAX;
            }
        }

        // Otherwise, its locks end with their TTL.
        let longest_ttl = Duration::from_millis(marker.quarantine_ms()).max(DEFAULT_TTL);
        self.with_drift(longest_ttl)
    }

    /// Whether this fleet has a node with that name.
    fn lists(&self, name: &str) -> bool {
        self.names.iter().any(|own| own.as_str() == name)
    }

    /// Returns how long every node must have been quarantined for a first admission to inherit a
    /// quarantine for `lost_ttl`. A long `max_ttl` must not need a client that stays as long.
    pub(crate) fn wait_to_inherit(&self, lost_ttl: Duration) -> Duration {
        self.with_drift(lost_ttl.min(DEFAULT_TTL))
    }

    pub(super) fn check_other_lists(view: &FleetView) -> Result<(), Refusal> {
        let Some(OtherList { node, marker, is_reachable, gone_since, .. }) = &view.other_list
        else {
            return Ok(());
        };
        // The list of a server that has stopped may be obsolete, so it is no basis for advice.
        if gone_since.is_some() || !is_reachable {
            return Err(Refusal::HadOtherList(node.clone()));
        }
        Err(Refusal::ListedWith(node.clone(), Box::new(foreign(marker))))
    }
}

impl InspectedNode<'_> {
    /// Returns the earliest time for a fleet's first admission, after a quarantine for `lost_ttl`: when that
    /// has elapsed on every node, or when this client has watched for another list itself.
    pub(super) fn first_admission_at(self, lost_ttl: Duration) -> Moment {
        debug_assert!(!self.view.nodes.is_empty(), "the inspected node is in the view");

        // A short TTL does not make a slow node reply sooner.
        let watch = self.fleet.with_drift(DEFAULT_TTL);

        // A server that is loading its data is about to show its marker, so keep waiting. The result is
        // rounded, because drivers inspect more often after each change of it.
        for observed in self.view.nodes.iter().flatten() {
            if observed.is_reachable && observed.info.is_loading {
                return self.at.now.rounded_down(watch).plus(watch);
            }
        }

        // The quarantine never elapses on a node that shows no marker.
        let wait = self.fleet.wait_to_inherit(lost_ttl);
        let mut elapsed_everywhere = Moment::ORIGIN;
        for node in &self.view.nodes {
            let elapsed = match node {
                Some(observed) if observed.marker.is_some() => observed.has_waited_at(wait),
                _ => Moment::NEVER,
            };
            elapsed_everywhere = elapsed_everywhere.max(elapsed);
        }

        let watched = self.observed.since.plus(watch);
        elapsed_everywhere.min(watched)
    }
}
