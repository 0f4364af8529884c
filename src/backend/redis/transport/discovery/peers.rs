//! Tracks the peers of a deployment: which are members, what they reported, and which to query
//! next.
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

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fred::types::config::Server;
use tokio::time::Instant;

use super::{
    report::{Master, Report},
    resolve::Evidence,
};
use crate::types::NodeName;

/// Peers that are not needed for a quorum are queried at most this often, to keep their state
/// current.
pub(super) const REFRESH: Duration = Duration::from_secs(2);
/// Bounds the connections to an unresponsive peer. The driver runs two confirmations and one
/// inspection at a time.
const MAX_IN_FLIGHT: usize = 3;

#[derive(Default)]
struct Peer {
    is_seed: bool,
    /// The ID that last replied at this address. It outlives failures.
    id: Option<String>,
    /// The peer's other address. It outlives the reports that listed it.
    fallback: Option<Server>,
    /// The latest round for which a request was sent.
    sent_round: u64,
    sent_at: Option<Instant>,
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

    fn is_refresh_due(&self, now: Instant) -> bool {
        self.sent_at.is_none_or(|sent| now.duration_since(sent) >= REFRESH)
    }

    fn is_responsive(&self) -> bool {
        !self.is_slow && !matches!(self.reply, Some(Err(_)))
    }
}

/// The peers that a round waits for.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    /// Just enough responsive peers to confirm the master.
    Minimal,
    All,
}

pub(super) struct Peers {
    node: NodeName,
    by_address: BTreeMap<Server, Peer>,
    members: BTreeSet<String>,
    adopted: Option<Master>,
    /// The number of the latest round.
    round: u64,
    /// Whether a reply has changed, or a peer has become a member, since the last pruning.
    has_changed_since_pruning: bool,
}

impl Peers {
    pub(super) fn new(node: NodeName, seeds: Vec<Server>) -> Self {
        let by_address = seeds
            .into_iter()
            .map(|address| (address, Peer { is_seed: true, ..Peer::default() }))
            .collect();
        Self {
            node,
            by_address,
            members: BTreeSet::new(),
            adopted: None,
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

    pub(super) fn evidence(&self, round: u64) -> Evidence<'_> {
        Evidence {
            fresh: self.reports_since(round).collect(),
            latest: self.reports_since(0).collect(),
        }
    }

    /// The longest `down-after-milliseconds` that a sentinel has reported.
    pub(super) fn down_after(&self) -> Option<Duration> {
        self.reports_since(0).filter_map(|report| report.down_after).max()
    }

    /// The peers in `scope` that have not replied in this round.
    pub(super) fn pending(&self, round: u64, scope: Scope) -> Vec<Server> {
        let peers = match scope {
            Scope::Minimal => self.minimal(),
            Scope::All => self.by_address.iter().collect(),
        };
        let pending = peers.into_iter().filter(|(_, peer)| peer.replied_round < round);
        pending.map(|(address, _)| address.clone()).collect()
    }

    /// Chooses a quorum of responsive voters, and adds the replicas if those cannot decide alone.
    fn minimal(&self) -> Vec<(&Server, &Peer)> {
        let evidence = self.evidence(self.round);

        // Several addresses can lead to one peer, so the key is its ID.
        let mut voters = BTreeMap::new();
        for (address, peer) in &self.by_address {
            let Some(report) = self.member_report(peer) else { continue };
            if report.is_voter && peer.is_responsive() {
                voters.insert(&report.sender, (address, peer));
            }
        }

        let mut chosen: Vec<_> = voters.into_values().take(evidence.quorum()).collect();
        if chosen.len() < evidence.quorum() || evidence.shards() == 1 {
            chosen.extend(self.responsive_replicas());
        }
        chosen
    }

    fn responsive_replicas(&self) -> impl Iterator<Item = (&Server, &Peer)> {
        let topologies = self.reports_since(0).filter_map(|report| report.cluster.as_ref());
        let replicas = topologies.flat_map(|topology| topology.replicas.values());
        let peers = replicas.filter_map(|address| self.by_address.get_key_value(address));
        peers.filter(|(_, peer)| peer.is_responsive())
    }

    /// Returns the requests to send now, and marks them as sent. Each reply counts for all rounds
    /// begun so far.
    pub(super) fn dispatch(
        &mut self,
        round: u64,
        pending: &[Server],
        now: Instant,
    ) -> Vec<(Server, u64)> {
        let mut requests = Vec::new();
        for (address, peer) in &mut self.by_address {
            if peer.sent_round >= round || peer.in_flight >= MAX_IN_FLIGHT {
                continue;
            }
            if peer.is_refresh_due(now) || pending.contains(address) {
                peer.sent_round = self.round;
                peer.sent_at = Some(now);
                peer.in_flight = peer.in_flight.saturating_add(1);
                requests.push((address.clone(), self.round));
            }
        }
        requests
    }

    /// Leaves the peers that have not replied in time out of later minimal rounds, until they
    /// reply.
    pub(super) fn mark_slow(&mut self, round: u64) {
        for peer in self.by_address.values_mut() {
            peer.is_slow |= peer.in_flight > 0 && peer.replied_round < round;
        }
    }

    /// Stores a peer's reply to the query numbered `round`, and adds the members and addresses that it
    /// reveals. The reply is ignored if the peer has already replied to that round or a later one.
    pub(super) fn record(&mut self, address: &Server, round: u64, reply: Result<Report, String>) {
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
            .map(|member| &member.master)
            .chain(&self.adopted);
        let is_our_sentinel = report.cluster.is_none() && ours.any(|ours| *ours == report.master);
        (peer.is_seed || is_our_sentinel).then_some(&report.sender)
    }

    fn listed_addresses(&self) -> BTreeSet<Server> {
        self.reports_since(0).flat_map(|report| &report.peers).cloned().collect()
    }

    fn listed_fallbacks(&self) -> BTreeMap<Server, Server> {
        self.evidence(0).topologies().flat_map(|topology| topology.fallbacks.clone()).collect()
    }

    fn listed_ids(&self) -> BTreeSet<String> {
        self.evidence(0).topologies().flat_map(|topology| &topology.ids).cloned().collect()
    }

    /// Returns the master once this round has adopted or confirmed it.
    pub(super) fn decide(&mut self, round: u64) -> Option<Master> {
        let evidence = self.evidence(round);
        let adopted = self.adopted.as_ref();

        // With one shard, only the replicas can reveal a failover.
        if evidence.shards() == 1
            && self.responsive_replicas().any(|(_, peer)| peer.replied_round < round)
        {
            return None;
        }

        let master = evidence
            .find(|master| evidence.adopts(master, adopted))
            .or_else(|| adopted.filter(|master| evidence.confirms(master)))?
            .clone();
        self.adopt(master.clone());

        // Prune only when there is a quorum, because the client needs the known addresses to
        // reconnect after an outage.
        if std::mem::take(&mut self.has_changed_since_pruning) {
            self.prune();
        }
        Some(master)
    }

    /// Sets the address of a single shard's master to one at which it replies. After a move, it
    /// announces its old IP.
    pub(super) fn with_working_address(&self, master: Master) -> Master {
        let is_master =
            |report: &Report| report.is_voter && master.node_id.as_ref() == Some(&report.sender);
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
    pub(super) fn addresses(&self, address: &Server) -> Vec<Server> {
        let peer = self.by_address.get(address).filter(|peer| !peer.is_seed);
        let fallback = peer.and_then(|peer| peer.fallback.as_ref());
        [address].into_iter().chain(fallback).cloned().collect()
    }

    pub(super) fn adopt(&mut self, master: Master) {
        if let Some(previous) = self.adopted.as_ref().filter(|previous| **previous != master) {
            tracing::debug!(
                node = %self.node,
                master = %master.address,
                epoch = master.epoch,
                previous = %previous.address,
                previous_epoch = previous.epoch,
                "discovered a new master or failover epoch"
            );
        }
        self.adopted = Some(master);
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

    pub(super) fn contains(&self, address: &Server) -> bool {
        self.by_address.contains_key(address)
    }

    /// Explains why this round found no master.
    pub(super) fn explain(&self, round: u64) -> String {
        let replies: Vec<String> = self
            .by_address
            .iter()
            .map(|(address, peer)| self.describe_reply(address, peer, round))
            .collect();
        let replies = replies.join("; ");

        let evidence = self.evidence(round);
        let senders: BTreeSet<&String> =
            evidence.fresh.iter().map(|report| &report.sender).collect();
        let quorum = evidence.quorum();
        // Only Cluster nodes report shards.
        let is_sentinel = evidence.shards() == 0;
        let too_few_replied = !senders.is_empty() && senders.len() < quorum;
        let advice = if is_sentinel && too_few_replied {
            "; if the unreachable sentinels are permanently gone, run SENTINEL RESET on each remaining one in turn \
             (during a network partition, that can allow two holders)"
        } else {
            ""
        };

        format!("no quorum on the current master, {quorum} must agree ({replies}){advice}")
    }

    /// Describes a peer's latest error, or otherwise its reply in `round`, for an error message.
    fn describe_reply(&self, address: &Server, peer: &Peer, round: u64) -> String {
        if let Some(Err(error)) = &peer.reply {
            return format!("{address}: {error}");
        }
        if peer.replied_round < round {
            return format!("{address}: no reply");
        }
        let Some(Report { master, .. }) = self.member_report(peer) else {
            return format!("{address} is not a known member of this deployment");
        };
        format!("{address} reports {} in epoch {}", master.address, master.epoch)
    }
}
