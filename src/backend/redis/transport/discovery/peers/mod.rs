//! Tracks the peers of a deployment: which are members, and what they reported.
//!
//! An address may be reused by another deployment, so membership is recorded by ID. Non-members
//! neither count nor introduce addresses. A peer becomes a member if:
//!
//! - it replies at a seed address;
//! - it is a Cluster node whose ID a member lists; or
//! - it is a sentinel that reports the adopted master, or the same master as a member in the same round.
//!
//! IDs cannot detect a foreign server in two cases:
//!
//! - Sentinels accept any server that replies at the master's address, and the client follows them.
//!   Until they notice the master's failure, this includes a server that they cannot log in to.
//! - A foreign sentinel at a reused address counts towards the majority if it also reports the same
//!   master address and epoch.

mod cluster_view;
mod selection;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

pub(crate) use self::cluster_view::ClusterView;
pub(super) use self::selection::{REFRESH, Scope};
use super::{
    report::{Master, Report, Topology},
    resolve::Evidence,
};
use crate::{
    backend::redis::transport::host_port::{HostPort, announced_address_advice},
    types::NodeName,
};

#[derive(Default)]
struct Peer {
    is_seed: bool,
    /// The ID that last replied at this address. It outlives failures.
    id: Option<String>,
    /// The peer's other address. It outlives the reports that listed it.
    fallback: Option<HostPort>,
    /// The latest round for which a request was sent.
    sent_round: u64,
    sent_at: Option<Instant>,
    /// The latest round that needed or refreshed this peer.
    wanted_round: u64,
    in_flight: usize,
    /// The round of `reply`.
    replied_round: u64,
    reply: Option<Result<Report, String>>,
    is_slow: bool,
}

impl Peer {
    fn report(&self) -> Option<&Report> {
        self.reply.as_ref()?.as_ref().ok()
    }

    fn is_responsive(&self) -> bool {
        !self.is_slow && !matches!(self.reply, Some(Err(_)))
    }
}

pub(super) struct Peers {
    node: NodeName,
    by_address: BTreeMap<HostPort, Peer>,
    members: BTreeSet<String>,
    /// The master of each shard.
    adopted: Vec<Option<Master>>,
    /// A random number that orders the voters, so that clients spread their queries over them.
    salt: u128,
    /// When a Cluster's peers were last refreshed.
    refreshed_at: Option<Instant>,
    refreshed_round: u64,
    /// When the refresh last moved on to other peers.
    rotated_at: Option<Instant>,
    /// The last two refreshes after which a round was slow, oldest first.
    slow_after: [Option<Instant>; 2],
    /// The number of the latest round.
    round: u64,
    /// Whether a reply has changed, or a peer has become a member, since the last pruning.
    has_changed_since_pruning: bool,
}

impl Peers {
    pub(super) fn new(node: NodeName, seeds: Vec<HostPort>, shards: usize, salt: u128) -> Self {
        let by_address = seeds
            .into_iter()
            .map(|address| (address, Peer { is_seed: true, ..Peer::default() }))
            .collect();
        Self {
            node,
            by_address,
            members: BTreeSet::new(),
            adopted: vec![None; shards],
            salt,
            refreshed_at: None,
            refreshed_round: 0,
            rotated_at: None,
            slow_after: [None; 2],
            round: 0,
            has_changed_since_pruning: false,
        }
    }

    pub(super) fn begin_round(&mut self) -> u64 {
        self.round = self.round.saturating_add(1);
        self.round
    }

    fn member_report<'a>(&self, peer: &'a Peer) -> Option<&'a Report> {
        peer.report().filter(|report| self.members.contains(&report.sender))
    }

    fn reports_since(&self, round: u64) -> impl Iterator<Item = &Report> {
        let peers = self.by_address.values().filter(move |peer| peer.replied_round >= round);
        peers.filter_map(|peer| self.member_report(peer))
    }

    fn topologies(&self) -> impl Iterator<Item = &Topology> {
        self.reports_since(0).filter_map(|report| report.cluster.as_ref())
    }

    fn adopted(&self, shard: usize) -> Option<&Master> {
        self.adopted.get(shard)?.as_ref()
    }

    /// Returns the replicas of the shard's master that are expected to reply.
    fn responsive_replicas(&self, evidence: &Evidence<'_>) -> BTreeMap<&HostPort, &Peer> {
        let addresses = evidence.replicas().map(|(_, address)| address);
        let peers = addresses.filter_map(|address| self.by_address.get_key_value(address));
        peers.filter(|(_, peer)| peer.is_responsive()).collect()
    }

    pub(super) fn evidence(&self, round: u64, shard: usize) -> Evidence<'_> {
        Evidence {
            shard,
            fresh: self.reports_since(round).collect(),
            latest: self.reports_since(0).collect(),
        }
    }

    /// The longest `down-after-milliseconds` that a sentinel has reported.
    pub(super) fn down_after(&self) -> Option<Duration> {
        self.reports_since(0).filter_map(|report| report.down_after).max()
    }

    /// Stores a peer's reply to the query numbered `round`, and adds the members and addresses that it
    /// reveals. The reply is ignored if the peer has already replied to that round or a later one.
    pub(super) fn record(&mut self, address: &HostPort, round: u64, reply: Result<Report, String>) {
        let Some(peer) = self.by_address.get_mut(address) else { return };
        peer.in_flight = peer.in_flight.saturating_sub(1);
        if round <= peer.replied_round {
            return;
        }

        if let Ok(report) = &reply {
            peer.id = Some(report.sender.clone());
        }

        // A changed reply may no longer list some peers, so flag the known peers for later pruning.
        let differs_from_last_reply = peer.reply.as_ref() != Some(&reply);
        self.has_changed_since_pruning |= differs_from_last_reply;

        peer.replied_round = round;
        peer.reply = Some(reply);
        peer.is_slow = false;

        self.add_new_peers();
    }

    /// Adds the peers that now qualify as members, and then the peers that the members list.
    fn add_new_peers(&mut self) {
        // A new member's report can qualify further peers.
        while let Some(id) = self.find_new_member() {
            self.members.insert(id);
            self.has_changed_since_pruning = true;
        }

        // Only a changed reply or a new member can list an unknown peer.
        if self.has_changed_since_pruning {
            self.add_listed_peers();
        }
    }

    /// Adds the addresses, fallback addresses and member IDs that the members list in their reports.
    fn add_listed_peers(&mut self) {
        for address in self.listed_addresses() {
            self.by_address.entry(address).or_default();
        }
        for (address, fallback) in self.listed_fallbacks() {
            self.by_address.entry(address).and_modify(|peer| peer.fallback = Some(fallback));
        }
        self.members.extend(self.listed_ids());
    }

    fn find_new_member(&self) -> Option<String> {
        self.by_address.values().find_map(|peer| self.new_member(peer)).cloned()
    }

    /// Returns the peer's ID if it qualifies for membership and is not a member yet.
    fn new_member<'a>(&self, peer: &'a Peer) -> Option<&'a String> {
        let report = peer.report().filter(|report| !self.members.contains(&report.sender))?;
        let mut ours = self
            .reports_since(peer.replied_round)
            .filter_map(|member| member.master(0))
            .chain(self.adopted(0));
        let is_our_sentinel =
            report.cluster.is_none() && ours.any(|ours| Some(ours) == report.master(0));
        (peer.is_seed || is_our_sentinel).then_some(&report.sender)
    }

    fn listed_addresses(&self) -> BTreeSet<HostPort> {
        self.reports_since(0).flat_map(|report| &report.peers).cloned().collect()
    }

    fn listed_fallbacks(&self) -> BTreeMap<HostPort, HostPort> {
        self.topologies().flat_map(|topology| topology.fallbacks.clone()).collect()
    }

    fn listed_ids(&self) -> BTreeSet<String> {
        self.topologies().flat_map(|topology| &topology.ids).cloned().collect()
    }

    /// Returns the master once this round has adopted or confirmed it.
    pub(super) fn decide(&mut self, round: u64, shard: usize) -> Option<Master> {
        let evidence = self.evidence(round, shard);
        let adopted = self.adopted(shard);

        // With one master, only the replicas can reveal a failover.
        if evidence.masters() == 1
            && self.responsive_replicas(&evidence).values().any(|peer| peer.replied_round < round)
        {
            return None;
        }

        let master = evidence
            .find(|master| evidence.adopts(master, adopted))
            .or_else(|| adopted.filter(|master| evidence.confirms(master)))?
            .clone();
        self.adopt(shard, master.clone());

        // Prune only when there is a quorum, because the client needs the known addresses to
        // reconnect after an outage.
        if std::mem::take(&mut self.has_changed_since_pruning) {
            self.prune();
        }
        Some(master)
    }

    /// Whether other masters have confirmed this adopted one since `round` began. Unlike
    /// [`decide`](Self::decide), this adopts nothing, so the round may be another shard's.
    pub(super) fn has_confirmed(&self, round: u64, shard: usize, master: &Master) -> bool {
        let evidence = self.evidence(round, shard);
        if evidence.masters() < 2 || self.adopted(shard) != Some(master) {
            return false;
        }
        evidence.adopts(master, None) || evidence.confirms(master)
    }

    /// Sets the address of a Cluster's only master to one at which it replies. After a move, it
    /// announces its old IP.
    pub(super) fn with_working_address(&self, shard: usize, master: Master) -> Master {
        let is_master = |report: &Report| {
            report.is_voter(shard) && master.node_id.as_ref() == Some(&report.sender)
        };
        let working = self.by_address.iter()
            .filter(|(_, peer)| peer.is_responsive() && peer.report().is_some_and(is_master))
            // Prefer the announced address, and then any but a seed, which may be a load balancer.
            .min_by_key(|(address, peer)| (**address != master.address, peer.is_seed));
        match working {
            Some((address, _)) => Master { address: address.clone(), ..master },
            None => master,
        }
    }

    /// Returns the address, followed by the fallback that a member lists for it. A seed has none,
    /// because any server that replies for a seed becomes a member.
    pub(super) fn addresses(&self, address: &HostPort) -> Vec<HostPort> {
        let peer = self.by_address.get(address).filter(|peer| !peer.is_seed);
        let fallback = peer.and_then(|peer| peer.fallback.as_ref());
        [address].into_iter().chain(fallback).cloned().collect()
    }

    pub(super) fn adopt(&mut self, shard: usize, master: Master) {
        let Some(adopted) = self.adopted.get_mut(shard) else { return };
        if let Some(previous) = adopted.as_ref().filter(|previous| **previous != master) {
            tracing::debug!(
                node = %self.node,
                master = %master.address,
                epoch = master.epoch,
                previous = %previous.address,
                previous_epoch = previous.epoch,
                "discovered a new master or failover epoch"
            );
        }
        *adopted = Some(master);
    }

    /// Drops the addresses and IDs that no member lists or uses.
    fn prune(&mut self) {
        let addresses = self.listed_addresses();
        let mut ids = self.listed_ids();
        self.by_address.retain(|address, peer| {
            // A sentinel does not list itself, and lists no other just after a reset.
            let is_live_sentinel = peer.report().is_some_and(|report| {
                report.cluster.is_none() && self.members.contains(&report.sender)
            });
            peer.is_seed || is_live_sentinel || addresses.contains(address)
        });

        ids.extend(self.by_address.values().filter_map(|peer| peer.id.clone()));
        self.members.retain(|id| ids.contains(id));
    }

    #[cfg(test)]
    pub(super) fn contains(&self, address: &HostPort) -> bool {
        self.by_address.contains_key(address)
    }

    /// Explains why this round found no master.
    pub(super) fn explain(&self, round: u64, shard: usize) -> String {
        let replies: Vec<String> = self
            .by_address
            .iter()
            .map(|(address, peer)| self.describe_reply(address, peer, round, shard))
            .collect();
        let replies = replies.join("; ");

        let evidence = self.evidence(round, shard);
        let senders: BTreeSet<&String> =
            evidence.fresh.iter().map(|report| &report.sender).collect();
        let quorum = evidence.quorum();
        let message = format!("no quorum on the current master, {quorum} must agree ({replies})");

        // Only Cluster nodes count masters.
        let is_cluster = evidence.masters() > 0;
        if is_cluster {
            return match self.unreached_master(round, shard) {
                Some(master) => {
                    format!("{message}; {}", announced_address_advice(&master, is_cluster))
                }
                None => message,
            };
        }

        let too_few_replied = !senders.is_empty() && senders.len() < quorum;
        if too_few_replied {
            return format!(
                "{message}; if the unreachable sentinels are permanently gone, run SENTINEL RESET on each \
                 remaining one in turn (during a network partition, that can allow two holders)"
            );
        }
        message
    }

    /// Returns the address of a master that a peer reports, but that has not answered in `round`.
    fn unreached_master(&self, round: u64, shard: usize) -> Option<HostPort> {
        let has_answered =
            |peer: &Peer| peer.replied_round >= round && matches!(peer.reply, Some(Ok(_)));
        for report in &self.evidence(round, shard).fresh {
            let Some(master) = report.master(shard) else { continue };
            if !self.by_address.get(&master.address).is_some_and(has_answered) {
                return Some(master.address.clone());
            }
        }
        None
    }

    /// Describes a peer's latest error, or otherwise its reply in `round`, for an error message.
    fn describe_reply(&self, address: &HostPort, peer: &Peer, round: u64, shard: usize) -> String {
        if let Some(Err(error)) = &peer.reply {
            return format!("{address}: {error}");
        }
        if peer.replied_round < round {
            return format!("{address}: no reply");
        }
        let Some(report) = self.member_report(peer) else {
            return format!("{address} is not a known member of this deployment");
        };
        let Some(master) = report.master(shard) else {
            return format!("{address} lists no master for the locks' slot");
        };
        format!("{address} reports {} in epoch {}", master.address, master.epoch)
    }
}
