//! A simulated master as a [`World`], for the tests that real masters pass as well.

use std::time::Duration;

use quorumlock::{
    internal::RedisNode,
    sim::{LinkFaults, SimClient, SimCluster},
};

use super::conformance::World;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

pub struct SimWorld {
    cluster: SimCluster,
    client: SimClient,
    node: RedisNode,
}

impl SimWorld {
    /// Starts a master with 1 ms of latency. Requires a runtime with a paused clock.
    pub fn start() -> Self {
        let cluster = SimCluster::new(1);
        let client = cluster.client();
        let node = client.nodes(CONNECT_TIMEOUT).pop().expect("one master");
        Self { cluster, client, node }
    }

    /// Sets the network latency to zero.
    pub fn without_latency(self) -> Self {
        self.client.set_link(0, LinkFaults::latency(0, 0));
        self
    }

    /// True time since the start.
    pub fn now(&self) -> Duration {
        self.cluster.now()
    }
}

impl World for SimWorld {
    fn node(&self) -> &RedisNode {
        &self.node
    }

    fn get(&self, key: &str) -> Option<String> {
        self.cluster.keys(0).remove(key)
    }

    fn pttl(&self, key: &str) -> i64 {
        self.cluster.pttl(0, key)
    }

    fn set(&self, key: &str, value: &str, ttl: Option<Duration>) {
        self.cluster.set_key(0, key, Some(value), ttl);
    }

    fn set_list(&self, key: &str) {
        self.cluster.set_key(0, key, None, None);
    }

    fn delete(&self, key: &str) {
        self.cluster.delete_key(0, key);
    }

    fn flush_scripts(&self) {
        self.cluster.flush_scripts(0);
    }

    fn clients(&self) -> Vec<i64> {
        self.client.connections().into_iter().map(u64::cast_signed).collect()
    }

    fn kill_client(&self, client_id: i64) {
        self.cluster.kill_connection(client_id.cast_unsigned());
    }

    fn freeze(&self) {
        self.cluster.freeze(0);
    }

    fn thaw(&self) {
        self.cluster.thaw(0);
    }

    fn crash(&self) {
        self.cluster.crash(0);
    }
}
