//! The description of a real server or deployment.

use std::sync::Arc;

use super::{
    adapter::{ConnectOptions, Connector, Endpoint},
    address::History,
    discovery::Discovery,
    host_port::HostPort,
    login::Login,
};
use crate::{
    backend::redis::protocol::FleetKeys,
    runtime::Mutex,
    types::{ConfigError, NodeName},
};

const NOT_SERVERLESS: ConfigError = ConfigError::Incompatible {
    option: "serverless()",
    requirement: "a single standalone or Cluster URL",
};

/// A standalone server, or the master of a Sentinel or Cluster deployment.
pub(crate) struct Remote {
    pub(crate) name: NodeName,
    pub(super) connector: Arc<Connector>,
    pub(super) history: Arc<Mutex<History>>,
    pub(super) login: Option<Arc<Login>>,
    pub(super) discovery: Option<Arc<Discovery>>,
    /// The announced address of the latest attempt to connect, until that succeeds.
    pub(super) unreached_master: Mutex<Option<HostPort>>,
    pub(super) is_serverless: bool,
}

impl Remote {
    /// Creates one member of a quorum.
    pub(super) fn standalone(
        endpoint: Endpoint,
        options: &ConnectOptions,
    ) -> Result<Self, ConfigError> {
        if options.is_serverless {
            return Err(NOT_SERVERLESS);
        }
        let name = endpoint.standalone_name()?;
        Ok(Self::new(name, Arc::new(Connector::new(endpoint, options)?), false))
    }

    /// Creates a client's only node, which may be a Sentinel or Cluster deployment.
    pub(super) fn single(
        endpoint: Endpoint,
        options: &ConnectOptions,
        key_prefix: &str,
    ) -> Result<Self, ConfigError> {
        let standalone_name = match endpoint.standalone_name() {
            Err(error) if !endpoint.has_seeds() => return Err(error),
            name => name.ok(),
        };
        let connector = Arc::new(Connector::new(endpoint, options)?);
        if let Some(name) = standalone_name {
            return Ok(Self::new(name, connector, options.is_serverless));
        }

        let name = match connector.sentinel_service() {
            Some(_) if options.is_serverless => return Err(NOT_SERVERLESS),
            Some(service) => NodeName::new(service),
            None => NodeName::new("cluster"),
        };
        let marker = FleetKeys::with_prefix(key_prefix).marker;
        let discovery = Discovery::of_shards(name.clone(), &connector, vec![marker]).pop();
        Ok(Self {
            discovery: discovery.map(Arc::new),
            ..Self::new(name, connector, options.is_serverless)
        })
    }

    /// Splits a Cluster into one node for each shard, given their names and key prefixes.
    pub(crate) fn into_shards(self, shards: &[(NodeName, String)]) -> Vec<Self> {
        let markers = shards.iter().map(|(_, prefix)| FleetKeys::with_prefix(prefix).marker);
        let discoveries = Discovery::of_shards(self.name, &self.connector, markers.collect());
        let nodes = shards.iter().zip(discoveries).map(|((name, _), discovery)| Self {
            discovery: Some(Arc::new(discovery)),
            ..Self::new(name.clone(), Arc::clone(&self.connector), self.is_serverless)
        });
        nodes.collect()
    }

    fn new(name: NodeName, connector: Arc<Connector>, is_serverless: bool) -> Self {
        Self {
            name,
            history: Arc::default(),
            login: Login::of(&connector),
            connector,
            discovery: None,
            unreached_master: Mutex::default(),
            is_serverless,
        }
    }
}
