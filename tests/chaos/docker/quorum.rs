//! Five containers without persistence, a proxy from each client to each of them, and the bank.

use quorumlock::conformance::chaos::{ClientId, workload::Role};
use tempfile::TempDir;

use crate::{
    docker::Image,
    node::{Node, Persistence, Runtime},
    support::Proxy,
    worker::Nodes,
};

pub(crate) const NODES: usize = 5;
pub(crate) const CLIENTS: usize = 3;

pub(crate) struct Quorum {
    links: [[Proxy; NODES]; CLIENTS],
    pub(crate) nodes: [Node; NODES],
    /// Stores the ledgers. No fault affects it.
    pub(crate) bank: Node,
    _dir: TempDir,
}

impl Quorum {
    pub(crate) fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Runtime::Docker(Image::find().expect("an image; run docker/chaos"));
        let start =
            |name: &str| Node::start(&runtime, dir.path().join(name), Persistence::None.config());
        let nodes = std::array::from_fn(|index| start(&index.to_string()));
        let bank = start("bank");
        let links = std::array::from_fn(|_| nodes.each_ref().map(|node| Proxy::start(node.port())));
        Self { links, nodes, bank, _dir: dir }
    }

    pub(crate) fn bank_url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.bank.port())
    }

    /// Each client has other addresses for the nodes, so they need names.
    pub(crate) fn nodes_for(&self, role: &Role) -> Nodes {
        let named = (0..NODES).map(|node| (format!("node-{node}"), self.link(role.id, node).url()));
        Nodes::Named(named.collect())
    }

    /// The script replaces no client, so their IDs stay between 1 and `CLIENTS`.
    pub(crate) fn link(&self, client: ClientId, node: usize) -> &Proxy {
        &self.links[usize::try_from(client - 1).unwrap()][node]
    }
}
