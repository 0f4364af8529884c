//! Chooses the peers to query. Any choice is safe, because only their replies decide.
//!
//! The cost of `CLUSTER NODES` grows with the Cluster. A round therefore first queries just a quorum,
//! which each client chooses at random, and the remaining nodes are refreshed in turn.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::Duration,
};

use tokio::time::Instant;

use super::{Peer, Peers};
use crate::backend::redis::transport::host_port::HostPort;

/// Peers that are not needed for a quorum are queried at most this often, to keep their state
/// current.
pub(in super::super) const REFRESH: Duration = Duration::from_secs(2);
/// How many Cluster nodes a refresh covers besides the master's replicas.
const REFRESHED_OTHERS: usize = 2;
/// How long a refresh stays with the same two nodes, because each change opens new connections.
const ROTATION: Duration = Duration::from_mins(1);
/// Bounds the connections to an unresponsive peer. The driver runs two confirmations and one
/// inspection at a time.
const MAX_IN_FLIGHT: usize = 3;

/// The peers that a round waits for.
#[derive(Clone, Copy)]
pub(in super::super) enum Scope {
    /// Just enough responsive peers to confirm the master.
    Minimal,
    All,
}

fn is_refresh_due(last: Option<Instant>, now: Instant) -> bool {
    last.is_none_or(|last| now.duration_since(last) >= REFRESH)
}

impl Peers {
    fn has_several_shards(&self) -> bool {
        self.adopted.len() > 1
    }

    /// The peers in `scope` that have not replied in this round.
    pub(in super::super) fn pending(
        &self,
        round: u64,
        shard: usize,
        scope: Scope,
    ) -> Vec<HostPort> {
        let peers = match scope {
            Scope::Minimal => self.minimal(shard),
            Scope::All => self.by_address.iter().collect(),
        };
        let pending = peers.into_iter().filter(|(_, peer)| peer.replied_round < round);
        pending.map(|(address, _)| address.clone()).collect()
    }

    /// Chooses a quorum of responsive voters, and adds the replicas if those cannot decide alone.
    fn minimal(&self, shard: usize) -> Vec<(&HostPort, &Peer)> {
        let evidence = self.evidence(self.round, shard);

        // Several addresses can lead to one peer, so the key depends only on its ID.
        let mut voters = BTreeMap::new();
        for (address, peer) in &self.by_address {
            let Some(report) = self.member_report(peer) else { continue };
            if report.shards.iter().flatten().any(|of| of.is_voter) && peer.is_responsive() {
                let hasher = BuildHasherDefault::<DefaultHasher>::new();
                voters.insert(hasher.hash_one((self.salt, &report.sender)), (address, peer));
            }
        }

        // One more voter gives every shard a quorum without its own master.
        let count = evidence.quorum().saturating_add(self.has_several_shards().into());
        let mut chosen: Vec<_> = voters.into_values().take(count).collect();

        let reports = chosen.iter().filter_map(|(_, peer)| peer.report());
        let eligible = reports.filter(|report| report.is_voter(shard)).count();
        if eligible < evidence.quorum() || evidence.masters() == 1 {
            chosen.extend(self.responsive_replicas(&evidence));
        }
        chosen
    }

    /// Returns the requests to send now, and marks them as sent. Each reply counts for all rounds
    /// begun so far.
    pub(in super::super) fn dispatch(
        &mut self,
        round: u64,
        shard: usize,
        pending: &[HostPort],
        now: Instant,
    ) -> Vec<(HostPort, u64)> {
        let refreshed = self.refresh(shard, now);
        // The concurrent rounds of several shards share each query, instead of opening connections.
        let max_in_flight = if self.has_several_shards() { 1 } else { MAX_IN_FLIGHT };

        let mut requests = Vec::new();
        for (address, peer) in &mut self.by_address {
            let is_new = peer.sent_at.is_none();
            if !is_new && !pending.contains(address) && !refreshed.contains(address) {
                continue;
            }
            peer.wanted_round = self.round;

            if peer.sent_round < round && peer.in_flight < max_in_flight {
                peer.sent_round = self.round;
                peer.sent_at = Some(now);
                peer.in_flight = peer.in_flight.saturating_add(1);
                requests.push((address.clone(), self.round));
            }
        }
        requests
    }

    /// Returns the peers to refresh now: all sentinels that are due, or else the replicas of the
    /// shard's master and two other Cluster nodes, starting with those that have failed.
    fn refresh(&mut self, shard: usize, now: Instant) -> Vec<HostPort> {
        if self.topologies().next().is_none() {
            let due = self.by_address.iter().filter(|(_, peer)| is_refresh_due(peer.sent_at, now));
            return due.map(|(address, _)| address.clone()).collect();
        }
        if !is_refresh_due(self.refreshed_at, now) {
            return Vec::new();
        }
        self.refreshed_at = Some(now);
        let previous_refresh = std::mem::replace(&mut self.refreshed_round, self.round);
        let rotates = self.rotated_at.is_none_or(|last| now.duration_since(last) >= ROTATION);
        if rotates {
            self.rotated_at = Some(now);
        }

        let evidence = self.evidence(self.round, shard);
        let mut kept: Vec<_> = evidence.replicas().map(|(_, address)| address).collect();
        kept.extend(self.minimal(shard).into_iter().map(|(address, _)| address));

        let mut others: Vec<_> =
            self.by_address.iter().filter(|(address, _)| !kept.contains(address)).collect();
        others.sort_by_key(|(_, peer)| {
            let stays = !rotates && peer.is_responsive() && peer.wanted_round >= previous_refresh;
            (peer.is_responsive(), !stays, peer.sent_at)
        });
        let chosen = others.into_iter().take(REFRESHED_OTHERS).map(|(address, _)| address);
        kept.into_iter().chain(chosen).cloned().collect()
    }

    /// Whether the connections to this address are worth keeping.
    pub(in super::super) fn is_in_use(&self, address: &HostPort) -> bool {
        let Some(peer) = self.by_address.get(address) else { return false };
        peer.wanted_round >= self.refreshed_round || self.is_often_slow()
    }

    /// A slow round queries all peers. If that recurs, reconnecting costs more than staying connected.
    fn is_often_slow(&self) -> bool {
        let [earlier, _] = self.slow_after;
        earlier
            .zip(self.refreshed_at)
            .is_some_and(|(slow, now)| now.duration_since(slow) < ROTATION)
    }

    /// Leaves the peers that have not replied in time out of later minimal rounds, until they
    /// reply.
    pub(in super::super) fn mark_slow(&mut self, round: u64) {
        let [_, latest] = self.slow_after;
        if latest != self.refreshed_at {
            self.slow_after = [latest, self.refreshed_at];
        }

        for peer in self.by_address.values_mut() {
            peer.is_slow |= peer.in_flight > 0 && peer.replied_round < round;
        }
    }
}
