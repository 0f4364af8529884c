//! Starts the client of a Cluster URL with `shards`.

use std::sync::Arc;

use super::LockerBuilder;
use crate::{
    backend::redis::{
        link::RedisNode,
        protocol::shard::Shard,
        safety::admission::Fleet,
        sharded::{Sharded, routing::prefix_of},
        transport::Remote,
    },
    client::locker::Locker,
    runtime::Environment,
    types::{ConfigError, ConnectError, LockOptions},
};

impl LockerBuilder {
    /// Returns the `shards` parameter of the Redis URL, if it has one.
    pub(super) fn shard_count(&self) -> Result<Option<usize>, ConfigError> {
        let [server] = &*self.servers else { return Ok(None) };
        let count = server.shards()?;
        if count.is_some() && self.raw_lock_keys {
            let requirement = "a URL without `shards`";
            return Err(ConfigError::Incompatible { option: "raw_lock_keys", requirement });
        }
        Ok(count)
    }

    /// Splits the Cluster's node, from [`remotes`](Self::remotes), into `count` fleets.
    pub(super) fn shard_fleets(
        &self,
        cluster: Vec<Remote>,
        count: usize,
        identity: &str,
    ) -> Vec<(RedisNode, Fleet)> {
        let prefix = |shard| prefix_of(shard, self.prefix_or_default());
        let named: Vec<_> = Shard::all(count).map(|shard| (shard.name(), prefix(shard))).collect();
        let nodes = cluster.into_iter().flat_map(|node| node.into_shards(&named));

        let fleets = Shard::all(count).zip(&named).map(|(shard, (name, prefix))| Fleet {
            members: shard.members(),
            shard: Some(shard),
            ..self.fleet_with_prefix(vec![name.clone()], prefix, identity)
        });
        nodes.map(Remote::into_node).zip(fleets).collect()
    }

    pub(super) fn start_sharded(
        mut self,
        cluster: Vec<Remote>,
        count: usize,
        environment: Environment,
    ) -> Result<Locker, ConnectError> {
        self.defaults.is_single_node = true;
        let params = self.defaults.params(LockOptions::new())?;
        let shards = self.shard_fleets(cluster, count, &environment.identity);
        let backend = Arc::new(Sharded::start(shards, params, self.max_in_flight, &environment));
        Ok(Locker::new(backend, self.defaults, self.startup(&environment), environment))
    }
}
