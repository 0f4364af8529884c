//! Validates the options, starts the client's tasks and connects.

use std::{sync::Arc, time::Duration};

use tokio::runtime::Handle;

use super::RedlockBuilder;
use crate::{
    backend::redis::{
        admission::{Fleet, members, registry::NodeRegistry},
        driver::{Common, NodeDriver},
        protocol::{FleetKeys, Node},
        quorum::{Quorum, renewal::Watchdog},
        transport::RedisNode,
    },
    client::{
        connect::{check_members, wait_for_quorum},
        locker::Redlock,
    },
    runtime::{
        clock::Clock,
        rng::RandomSource,
        spawn::{Environment, Spawner},
    },
    types::{
        error::ConnectError,
        identity,
        node::NodeName,
        options::{LockOptions, OptionsError, millis},
    },
};

impl RedlockBuilder {
    /// Connects to all nodes at once.
    ///
    /// Returns when all are connected, or 200 ms after a quorum is: a minority that is down is picked
    /// up when it comes. The first time that a fleet is used it takes a second longer.
    /// It does not wait for the quarantine of restarted servers; see [`Redlock::wait_until_ready`].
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
    pub async fn connect(mut self) -> Result<Redlock, ConnectError> {
        let runtime = Handle::try_current().map_err(|_| ConnectError::NoRuntime)?;
        let node_timeout = self.check_options()?;
        #[cfg(feature = "sim")]
        if let Some(client) = self.sim.take() {
            let nodes = client.nodes(self.connection.timeout);
            check_members(&nodes.iter().map(Node::name), nodes.len() == 1)?;
            return self.connect_to(nodes, node_timeout, client.environment(runtime)).await;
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
        self.connect_to(nodes, node_timeout, environment).await
    }

    async fn connect_to<N: Node>(
        self,
        nodes: Vec<N>,
        node_timeout: Duration,
        environment: Environment,
    ) -> Result<Redlock, ConnectError> {
        let Environment { spawner, clock, random, identity } = environment;
        let identity = self.identity.as_deref().unwrap_or(&identity);
        let (mut drivers, mut tasks) = (Vec::new(), Vec::new());
        let (drift, legacy_yield) = (self.defaults.drift, Arc::default());
        let common = Common::new(self.max_in_flight, node_timeout, drift, &legacy_yield, &random);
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
        let registry =
            Arc::new(NodeRegistry::new(fleet, millis(self.defaults.ttl), clock, random.clone()));
        for (index, node) in nodes.into_iter().enumerate() {
            let node = Arc::new(node);
            let (driver, task) = NodeDriver::start(node, &common, &registry, index, &spawner);
            drivers.push(driver);
            tasks.push(task);
        }
        let (watchdog, watching) = Watchdog::new(clock, self.max_in_flight.div_ceil(2));
        tasks.push(spawner.spawn(watching));
        let quorum =
            Quorum::new(drivers, clock, random, registry, legacy_yield, self.max_in_flight);
        let key_prefix = self.key_prefix.into_boxed_str();
        let redlock = Redlock::new(quorum, self.defaults, key_prefix, watchdog, tasks);
        match wait_for_quorum(&redlock, self.connection.timeout).await {
            Ok(()) => Ok(redlock),
            Err(error) => {
                redlock.shutdown().await;
                Err(error)
            }
        }
    }

    /// The node timeout of an attempt without options of its own.
    fn check_options(&self) -> Result<Duration, OptionsError> {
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
        Ok(params.node_timeout)
    }
}
