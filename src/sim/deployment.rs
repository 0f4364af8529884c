//! The state of a simulated Sentinel or Cluster deployment.
//!
//! The peers are modelled as one authority that always knows the current master. Deposed masters are never demoted.

use std::{collections::BTreeMap, time::Duration};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MasterReport {
    pub(super) node: usize,
    pub(super) epoch: u64,
}

#[derive(Debug, Default)]
pub(super) struct Deployment {
    pub(super) master: MasterReport,
    /// The one-way latency between each client and the peers.
    pub(super) latencies: BTreeMap<usize, Duration>,
}

impl Deployment {
    pub(super) fn latency(&self, client: usize) -> Duration {
        self.latencies.get(&client).copied().unwrap_or(Duration::from_millis(1))
    }

    pub(super) fn promote(&mut self, node: usize) {
        self.master = MasterReport { node, epoch: self.master.epoch.saturating_add(1) };
    }
}
