//! Parses a sentinel's or Cluster node's view of the master.
//!
//! The client accepts a master once a quorum of *voters* report it. All sentinels are voters. In a
//! Cluster, the masters of the other shards are, or the master itself if there is only one shard.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fred::types::config::Server;

use crate::{backend::redis::transport::config::parse_address, types::quorum};

/// A master during one failover epoch.
#[derive(Clone, Debug, Eq)]
pub(crate) struct Master {
    pub(crate) address: Server,
    pub(crate) epoch: u64,
    /// `None` behind Sentinel.
    pub(crate) node_id: Option<String>,
}

/// Cluster masters are compared by ID, because peers can disagree about the address of a node that
/// has moved.
impl PartialEq for Master {
    fn eq(&self, other: &Self) -> bool {
        if self.epoch != other.epoch || self.node_id != other.node_id {
            return false;
        }
        self.node_id.is_some() || self.address == other.address
    }
}

/// One peer's view of the deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Report {
    /// The sender's `run_id` or Cluster node ID.
    pub(super) sender: String,
    pub(super) master: Master,
    /// The ID that the server at the master's address must have. `None` if the sender accepts any.
    pub(super) expected_id: Option<String>,
    /// Whether the sender counts towards `quorum`. In a Cluster, only the masters of other shards
    /// do, if there are any.
    pub(super) is_voter: bool,
    /// The number of voters that must agree to adopt a master.
    pub(super) quorum: usize,
    /// The peers that the sender lists.
    pub(super) peers: Vec<Server>,
    pub(super) cluster: Option<Topology>,
    /// How long a sentinel waits before it considers the master down. Only used for diagnosis.
    pub(super) down_after: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Topology {
    pub(super) ids: BTreeSet<String>,
    /// The number of masters that serve slots.
    pub(super) shards: usize,
    /// The replicas of the lock master, by node ID.
    pub(super) replicas: BTreeMap<String, Server>,
    /// The other address of each node that announces both an IP address and a host name.
    /// `CLUSTER NODES` does not show which of them the Cluster prefers.
    pub(super) fallbacks: BTreeMap<Server, Server>,
}

/// The reply to `SENTINEL MASTER`, or one entry of `SENTINEL SENTINELS`.
pub(super) type Fields = BTreeMap<String, String>;

pub(super) fn address_in(fields: &Fields) -> Option<Server> {
    Some(Server::new(fields.get("ip")?.as_str(), fields.get("port")?.parse().ok()?))
}

impl Report {
    /// Parses the reply to `SENTINEL MASTER`.
    ///
    /// During a failover, that reply combines the new epoch with the old address. This function
    /// then returns `None` unless it is given `current`, the reply to `SENTINEL
    /// GET-MASTER-ADDR-BY-NAME`.
    pub(super) fn of_sentinel(
        sender: &str,
        fields: &Fields,
        current: Option<Server>,
    ) -> Option<Self> {
        let flags = fields.get("flags")?;
        let listed = address_in(fields)?;
        let address = match current {
            Some(current) => current,
            None if flags.contains("failover_in_progress") => return None,
            None => listed.clone(),
        };

        // The client checks `expected_id` against the server at `address`. The sentinel only reports
        // the ID for the listed address, which is the old master during a failover.
        let expected_id =
            if address == listed { run_id_if_unresponsive(fields, flags) } else { None };

        let epoch = fields.get("config-epoch")?.parse().ok()?;
        let down_after_ms = fields.get("down-after-milliseconds").and_then(|ms| ms.parse().ok());
        let others: usize = fields.get("num-other-sentinels")?.parse().ok()?;
        Some(Self {
            sender: sender.to_owned(),
            expected_id,
            master: Master { address, epoch, node_id: None },
            is_voter: true,
            // Dead sentinels stay in the count, because they cannot be distinguished from
            // partitioned ones.
            quorum: quorum(others.saturating_add(1)),
            peers: Vec::new(),
            cluster: None,
            down_after: down_after_ms.map(Duration::from_millis),
        })
    }

    /// Parses the reply to `CLUSTER NODES` from the node at `queried`. Returns `None` if `slot` has
    /// no master.
    pub(super) fn of_cluster(
        reply: &str,
        slot: u16,
        queried: &Server,
        uses_tls: bool,
    ) -> Option<Self> {
        let nodes: Vec<ClusterNode<'_>> =
            reply.lines().map(ClusterNode::parse).collect::<Option<_>>()?;
        let masters = nodes.iter().filter(|node| node.serves_slots());
        let sender = nodes.iter().find(|node| node.has_flag("myself"))?;
        let slot_owner = masters.clone().find(|node| node.serves(slot))?;

        let shards = masters.clone().count();
        // The slot's owner may only confirm itself as master if there is no other shard.
        let is_voter = sender.serves_slots() && (sender.id != slot_owner.id || shards == 1);

        let mut replicas = BTreeMap::new();
        for replica in nodes.iter().filter(|node| node.master_id == slot_owner.id) {
            replicas.insert(replica.id.to_owned(), replica.address(queried, uses_tls)?);
        }

        let fallbacks = fallback_addresses(&nodes, queried, uses_tls);

        // The peers to query are all masters and the owner's replicas.
        // Nodes with an unknown address are listed with port 0.
        let peers = masters
            .filter_map(|node| node.address(queried, uses_tls))
            .chain(replicas.values().cloned())
            .filter(|peer| peer.port != 0)
            .collect();

        let node_id = Some(slot_owner.id.to_owned());
        Some(Self {
            sender: sender.id.to_owned(),
            expected_id: node_id.clone(),
            master: Master {
                address: slot_owner.address(queried, uses_tls)?,
                epoch: slot_owner.epoch,
                node_id,
            },
            is_voter,
            // Half of the shards, rounded up, is a majority of the masters other than the owner.
            quorum: shards.div_ceil(2),
            peers,
            down_after: None,
            cluster: Some(Topology {
                ids: nodes.iter().map(|node| node.id.to_owned()).collect(),
                shards,
                replicas,
                fallbacks,
            }),
        })
    }
}

/// Returns the sender's ID from a reply to `CLUSTER NODES`. Unlike `CLUSTER MYID`, that needs no
/// further permission.
pub(crate) fn own_node_id(reply: &str) -> Option<&str> {
    Some(reply.lines().filter_map(ClusterNode::parse).find(|node| node.has_flag("myself"))?.id)
}

/// Returns the master's last known `run_id` if the sentinel cannot reach it.
///
/// The sentinel still reports such a master's address, although another server may have taken it, so the
/// client must check the ID there. A responsive master is exempt: after a restart, the sentinel takes up
/// to 10 s to read its new ID.
fn run_id_if_unresponsive(fields: &Fields, flags: &str) -> Option<String> {
    let is_unresponsive = flags.contains("_down")
        || flags.contains("disconnected")
        || fields.get("last-ping-sent").is_some_and(|pending_ms| pending_ms != "0");
    if is_unresponsive { fields.get("runid").cloned() } else { None }
}

/// Maps the preferred address of each node that has both an IP address and a host name to the other one.
///
/// With TLS, the host name is preferred, because certificates rarely list IP addresses.
fn fallback_addresses(
    nodes: &[ClusterNode<'_>],
    queried: &Server,
    uses_tls: bool,
) -> BTreeMap<Server, Server> {
    let mut fallbacks = BTreeMap::new();
    for node in nodes {
        if let Some((preferred, fallback)) = node.distinct_addresses(queried, uses_tls) {
            fallbacks.insert(preferred, fallback);
        }
    }
    fallbacks
}

/// One line of `CLUSTER NODES`.
struct ClusterNode<'a> {
    id: &'a str,
    /// `ip:port@bus,hostname`
    endpoint: &'a str,
    flags: &'a str,
    master_id: &'a str,
    epoch: u64,
    slots: Vec<&'a str>,
}

impl<'a> ClusterNode<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut words = line.split_whitespace();
        Some(Self {
            id: words.next()?,
            endpoint: words.next()?,
            flags: words.next()?,
            master_id: words.next()?,
            epoch: words.nth(2)?.parse().ok()?,
            slots: words.skip(1).filter(|range| !range.starts_with('[')).collect(),
        })
    }

    fn has_flag(&self, flag: &str) -> bool {
        self.flags.split(',').any(|own| own == flag)
    }

    fn serves_slots(&self) -> bool {
        self.has_flag("master") && !self.slots.is_empty()
    }

    fn serves(&self, slot: u16) -> bool {
        self.slots.iter().any(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            first.parse().is_ok_and(|first: u16| first <= slot)
                && last.parse().is_ok_and(|last: u16| slot <= last)
        })
    }

    /// Returns the preferred address and the other one, if they differ.
    fn distinct_addresses(&self, queried: &Server, prefers_name: bool) -> Option<(Server, Server)> {
        let preferred = self.address(queried, prefers_name)?;
        let other = self.address(queried, !prefers_name)?;
        if preferred == other { None } else { Some((preferred, other)) }
    }

    fn address(&self, queried: &Server, prefers_name: bool) -> Option<Server> {
        let mut address = parse_address(self.endpoint.split(['@', ',']).next()?)?;
        match self.endpoint.split(',').nth(1) {
            Some(name) if prefers_name && !name.is_empty() => address.host = name.into(),
            // A node without peers does not know its own IP address.
            _ if address.host.is_empty() => address.host = queried.host.clone(),
            _ => {}
        }
        Some(address)
    }
}
