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

use super::{
    Fleet, FleetView, InspectedNode, Observation, Refusal, refusal::foreign, view::OtherList,
};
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
        let mut evidence = view.other_list.take();
        if !self.awaits_first_admission(view) {
            return;
        }
        if let Some(evidence) = &mut evidence {
            evidence.gone_since.get_or_insert(now);
        }

        for (node, observed) in self.names.iter().zip(&view.nodes) {
            let Some(observed) = observed else { continue };
            if let (Some(marker), None) = (&observed.marker, self.marker_of(observed)) {
                let earlier = evidence.map_or(Duration::ZERO, |evidence| evidence.outlasts);
                let outlasts = self.refusal_outlasts(node, marker).max(earlier);
                let (node, marker) = (node.clone(), marker.clone());
                let is_reachable = observed.is_reachable;
                evidence =
                    Some(OtherList { node, marker, is_reachable, gone_since: None, outlasts });
            }
        }

        view.other_list = evidence.filter(|evidence| {
            evidence.gone_since.is_none_or(|gone| now.since(gone) < evidence.outlasts)
        });
    }

    /// Returns how long the fleet of `marker` may hold locks after `node` has lost its data.
    fn refusal_outlasts(&self, node: &NodeName, marker: &Marker) -> Duration {
        if let Membership::Member(list) = marker.membership() {
            let is_listed = |member: &&str| self.names.iter().any(|name| name.as_str() == *member);
            let unlisted = list.split(',').filter(|member| !is_listed(member)).count();
            let has_own_quorum = unlisted >= quorum(list.split(',').count());
            // An address may lead to an unrelated server only for a moment.
            let is_related = list.split(',').any(|member| member == node.as_str());
            if has_own_quorum && is_related && marker.floor > 0 {
                return Duration::MAX;
            }
        }
        self.with_drift(Duration::from_millis(marker.quarantine_ms()).max(DEFAULT_TTL))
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
        // A short TTL does not make a slow node reply sooner.
        let watch = self.fleet.with_drift(DEFAULT_TTL);
        let mut reachable = (0..self.view.nodes.len()).filter_map(|node| self.view.reachable(node));
        if reachable.any(|observed| observed.info.is_loading) {
            // That server is about to show its marker. Drivers inspect more often after each change of this time.
            return self.at.now.rounded_down(watch).plus(watch);
        }

        let wait = self.fleet.wait_to_inherit(lost_ttl);
        let elapsed_on = |node: &Option<Observation>| match node {
            Some(observed) if observed.marker.is_some() => observed.has_waited_at(wait),
            _ => Moment::NEVER,
        };
        let elapsed_everywhere = self.view.nodes.iter().map(elapsed_on).max();

        let watched = self.observed.since.plus(watch);
        elapsed_everywhere.map_or(watched, |elapsed| elapsed.min(watched))
    }
}
