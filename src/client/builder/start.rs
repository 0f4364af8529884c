//! Validates the options, starts the client's tasks and connects.

use std::{sync::Arc, time::Duration};

use tokio::runtime::Handle;

use super::LockerBuilder;
use crate::{
    backend::redis::{
        admission::{Fleet, members},
        connect::check_members,
        protocol::{FleetKeys, Node, admin::Admin},
        store::RedisBackend,
        transport::RedisNode,
    },
    client::locker::Locker,
    runtime::{
        clock::Clock,
        rng::RandomSource,
        spawn::{Environment, Spawner},
    },
    types::{
        error::ConnectError,
        identity,
        node::NodeName,
        options::{LockOptions, LockParams, OptionsError},
    },
};

impl LockerBuilder {
    /// Connects to all nodes at once.
    ///
    /// Returns when all are connected, or 200 ms after a quorum is: a minority that is down is picked
    /// up when it comes. The first time that a fleet is used it takes a second longer.
    /// It does not wait for the quarantine of restarted servers; see [`Locker::wait_until_ready`].
    ///
    /// # Errors
    ///
    /// [`ConnectError`]. Options, URLs and configurations that cannot work, before anything is sent;
    /// [`Unfit`](ConnectError::Unfit) as soon as any server says that it cannot serve, or after the timeout
    /// if an address still leads to a replica;
    /// [`NoQuorum`](ConnectError::NoQuorum) when fewer than a quorum could be reached within
    /// [`connect_timeout`](Self::connect_timeout), with the reason for each.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future closes what was opened.
    pub async fn connect(self) -> Result<Locker, ConnectError> {
        let limit: Duration = self.connection.timeout;
        let locker: Locker = self.connect_lazy()?;
        if let Err(error) = locker.backend.connected(limit).await {
            locker.shutdown().await;
            return Err(error);
        }
        Ok(locker)
    }

    /// Validates the configuration and returns at once. The client connects in the background.
    ///
    /// Connection failures appear in [`Locker::nodes`] and in the errors of later calls.
    ///
    /// # Errors
    ///
    /// Returns an error if a URL or option is invalid, or if called outside a tokio runtime.
    pub fn connect_lazy(mut self) -> Result<Locker, ConnectError> {
        let runtime = Handle::try_current().map_err(|_| ConnectError::NoRuntime)?;
        let params: LockParams = self.check_options()?;
        #[cfg(feature = "sim")]
        if let Some(client) = self.sim.take() {
            let nodes = client.nodes(self.connection.timeout);
            check_members(&nodes.iter().map(Node::name), nodes.len() == 1)?;
            return Ok(self.start_redis(nodes, params, client.environment(runtime)));
        }
        let nodes: Vec<RedisNode> = match &*self.servers {
            [server] if self.single_node => {
                let (node, prefix) = server.single(&self.connection, &self.key_prefix)?;
                self.key_prefix = prefix;
                vec![node]
            }
            servers => {
                let nodes = servers.iter().map(|server| server.node(&self.connection));
                nodes.collect::<Result<_, _>>()?
            }
        };
        check_members(&nodes.iter().map(Node::name), self.single_node)?;
        let environment = Environment {
            spawner: Spawner::placed(&self.placement, runtime)
                .map_err(|error| ConnectError::IoThread { cause: error.to_string() })?,
            clock: Clock::System,
            random: RandomSource::System,
            identity: identity::of_process(),
        };
        Ok(self.start_redis(nodes, params, environment))
    }

    fn start_redis<N: Node + Admin>(
        self,
        nodes: Vec<N>,
        params: LockParams,
        environment: Environment,
    ) -> Locker {
        let identity: &str = self.identity.as_deref().unwrap_or(&environment.identity);
        let names: Vec<NodeName> = nodes.iter().map(|node| node.name().clone()).collect();
        let fleet = Fleet {
            members: members(&names),
            names,
            keys: FleetKeys::with_prefix(&self.key_prefix).called(identity),
            max_ttl: self.max_ttl,
            drift: self.defaults.drift,
            is_new: self.new_fleet && !self.connection.is_serverless,
            is_existing: self.existing_fleet || self.connection.is_serverless,
            trusts_durability: self.trust_durability,
            allows_eviction: self.allow_eviction,
            makes_wait: self.make_wait,
        };
        let backend = RedisBackend::start(nodes, fleet, params, self.max_in_flight, &environment);
        Locker::new(Arc::new(backend), self.defaults, environment)
    }

    /// Returns the parameters of a lock with default options.
    fn check_options(&self) -> Result<LockParams, OptionsError> {
        let params = self.defaults.params(LockOptions::new())?;
        if self.connection.timeout.is_zero() {
            return Err(OptionsError::Zero { name: "connect_timeout" });
        }
        if let Some(identity) = &self.identity {
            identity::check(identity)?;
        }
        if self.max_in_flight == 0 {
            return Err(OptionsError::Zero { name: "max_in_flight" });
        }
        Ok(params)
    }
}
