//! Chooses the Cluster node at which fenced calls start.
//!
//! The Cluster redirects them itself, so this needs no quorum on any master. A new client therefore
//! reaches the other masters while one is down.

use super::{Peers, Topology};
use crate::backend::redis::transport::host_port::HostPort;

/// One node's view of its Cluster.
pub(crate) struct ClusterView {
    /// The address at which the node has replied.
    pub(crate) sender: HostPort,
    topology: Topology,
}

impl ClusterView {
    pub(crate) fn lists(&self, node_id: &str) -> bool {
        self.topology.ids.contains(node_id)
    }

    /// Returns the addresses of the node at `address`, in the order to try them. A redirection names
    /// either its IP address or its host name, but only the other may work.
    pub(crate) fn addresses(&self, address: &HostPort) -> Vec<HostPort> {
        for (preferred, fallback) in &self.topology.fallbacks {
            if preferred == address || fallback == address {
                return vec![preferred.clone(), fallback.clone()];
            }
        }
        vec![address.clone()]
    }
}

impl Peers {
    /// Returns the view of a node that has replied in this round, reaches a majority of its masters,
    /// and belongs to the Cluster of the seeds.
    pub(in super::super) fn cluster_view(&mut self, round: u64) -> Option<ClusterView> {
        let view = self.by_address.iter().find_map(|(address, peer)| {
            let topology = self.member_report(peer)?.cluster.as_ref()?;
            let is_usable = peer.replied_round >= round
                && topology.reaches_majority
                && self.has_most_seeds(topology);
            is_usable.then(|| ClusterView { sender: address.clone(), topology: topology.clone() })
        })?;

        if std::mem::take(&mut self.has_changed_since_pruning) {
            self.prune();
        }
        Some(view)
    }

    /// Whether this Cluster has most of the seeds that are not known to be down. The address of a dead
    /// seed may have passed to another Cluster.
    fn has_most_seeds(&self, topology: &Topology) -> bool {
        let mut members = 0_usize;
        let mut others = 0_usize;
        for seed in self.by_address.values().filter(|peer| peer.is_seed) {
            match &seed.reply {
                Some(Ok(report)) if topology.ids.contains(&report.sender) => {
                    members = members.saturating_add(1);
                }
                Some(Ok(_)) | None => others = others.saturating_add(1),
                Some(Err(_)) => {}
            }
        }
        others == 0 || members > others
    }
}
