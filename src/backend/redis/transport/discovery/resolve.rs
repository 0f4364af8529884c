//! Decides which server is the master, from the reports of members.
//!
//! Peers learn of a failover at different times, but never return to an earlier view. Every quorum
//! that confirms a master intersects every quorum that adopts its successor, so a confirmation
//! proves that no successor was adopted before it.
//!
//! fred's own Sentinel and Cluster clients are not used, because they send requests to a new master
//! before it can be inspected.
//!
//! A Cluster has these quorums:
//!
//! | Masters | Adopting a new master requires | Confirming the current master requires |
//! |---|---|---|
//! | N > 1 | ⌈N/2⌉ other masters | the same, or ⌊N/2⌋ other masters and every replica of the lock master |
//! | 1 | the new master itself | the master itself, and no replica reporting a promotion |
//!
//! With one master, the client stops waiting for a replica after 100 ms, and retries a failed one
//! every 2 s. Until a replica reports its promotion, the client keeps using a deposed master that
//! still replies.

use std::collections::BTreeSet;

use super::report::{Master, Report, Topology};
use crate::backend::redis::transport::host_port::HostPort;

/// The reports on which one round decides the master of one shard.
pub(super) struct Evidence<'a> {
    pub(super) shard: usize,
    /// Replies to requests that were sent after the round began. Only these can support a master.
    pub(super) fresh: Vec<&'a Report>,
    /// Each member's latest report, whatever its age. These set the requirements.
    pub(super) latest: Vec<&'a Report>,
}

impl<'a> Evidence<'a> {
    pub(super) fn quorum(&self) -> usize {
        self.latest.iter().map(|report| report.quorum).fold(1, usize::max)
    }

    /// The number of masters; 0 behind Sentinel.
    pub(super) fn masters(&self) -> usize {
        self.topologies().map(|topology| topology.masters).fold(0, usize::max)
    }

    pub(super) fn topologies(&self) -> impl Iterator<Item = &'a Topology> {
        self.latest.iter().filter_map(|report| report.cluster.as_ref())
    }

    /// The IDs and addresses of the replicas of the shard's master, with repetitions.
    pub(super) fn replicas(&self) -> impl Iterator<Item = (&'a String, &'a HostPort)> {
        self.latest.iter().filter_map(|report| report.of(self.shard)).flat_map(|of| &of.replicas)
    }

    pub(super) fn supporters(&self, master: &Master) -> impl Iterator<Item = &'a Report> {
        self.fresh.iter().copied().filter(move |report| report.master(self.shard) == Some(master))
    }

    /// Counts by ID, because several addresses can lead to one peer.
    fn votes(&self, master: &Master) -> usize {
        let voters = self.supporters(master).filter(|report| report.is_voter(self.shard));
        voters.map(|report| &report.sender).collect::<BTreeSet<_>>().len()
    }

    /// Returns the newest reported master that meets a condition.
    pub(super) fn find(&self, condition: impl Fn(&Master) -> bool) -> Option<&'a Master> {
        let mut masters: Vec<&Master> =
            self.fresh.iter().filter_map(|report| report.master(self.shard)).collect();
        masters.dedup();
        masters.into_iter().filter(|master| condition(master)).max_by_key(|master| master.epoch)
    }

    /// Whether a client whose master is `current` may adopt this one.
    pub(super) fn adopts(&self, master: &Master, current: Option<&Master>) -> bool {
        if self.masters() == 1 && self.is_superseded(master, current) {
            return false;
        }
        self.votes(master) >= self.quorum()
    }

    /// Whether a later master of the same Cluster is known. With one master, a deposed master would
    /// confirm itself.
    fn is_superseded(&self, master: &Master, current: Option<&Master>) -> bool {
        let is_listed = |id: &String| self.topologies().any(|topology| topology.ids.contains(id));
        let mut known =
            self.latest.iter().filter_map(|report| report.master(self.shard)).chain(current);
        known.any(|other| {
            other.epoch > master.epoch
                && other.node_id != master.node_id
                && other.node_id.as_ref().is_some_and(is_listed)
        })
    }

    /// Whether ⌊N/2⌋ other masters and all its replicas confirm a Cluster master. This only
    /// suffices after adoption.
    ///
    /// The other masters may themselves have been replaced, but a promoted replica always knows of
    /// its promotion.
    pub(super) fn confirms(&self, master: &Master) -> bool {
        let agrees = |id: &String| self.supporters(master).any(|report| report.sender == *id);
        let mut replicas = self.replicas().map(|(id, _)| id);
        self.masters() > 1 && self.votes(master) >= self.masters() / 2 && replicas.all(agrees)
    }
}
