//! A Redis or Valkey server as a [`Node`], through fred.
//!
//! One fred client is one connection and is never reconnected: after a loss a new client is made.
//! fred's own reconnecting would replay what was queued and would let commands flow before the old
//! connection is known to be dead.
//!
//! Invariants:
//!
//! 1. Scripts go out as custom commands, because fred ignores options on `eval` and `evalsha`.
//! 2. Each has one attempt, and no timeout of fred's own, which would be one more timer for each: the lane, which
//!    bounds what it waits for, has one for all. fred also takes commands after its connection has ended, and never
//!    answers them: the lane, which hears of the end, answers what was in flight.
//! 3. A call's future is polled to its end by the lane: fred sends what a dropped future asked for.

mod config;
mod reply;
mod open;
mod deployment;
mod forbidden;
mod look;
mod request;
mod setup;
mod subscription;
mod link;

pub use config::ConfigError;
pub(crate) use config::parse_any;
#[cfg(feature = "etcd")]
pub(crate) use config::redacted;
pub use link::RedisLink;

use std::{
    fmt,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use fred::{
    clients::Client,
    interfaces::EventInterface,
    types::{
        RespVersion,
        config::{Config, ServerConfig},
    },
};

use self::{
    config::Login,
    deployment::{Deployment, Master},
    forbidden::Forbidden,
    look::Commands,
    open::{Task, open},
    reply::unreachable,
    request::{MOST_TO_ONE, MOST_TOGETHER},
    setup::cannot_serve,
    subscription::Subscription,
};
use super::{
    LinkId, Node, NodeFailure, NodeName,
    script::{Script, digest},
    sealed::Sealed,
};
use crate::entropy::Entropy;

/// A Redis or Valkey server that stands alone, or the master of a deployment. `Debug` does not show its credentials.
pub struct RedisNode {
    name: NodeName,
    config: Config,
    deployment: Option<Arc<Deployment>>,
    connect_timeout: Duration,
    forbidden: Arc<Forbidden>,
    most_together: usize,
}

impl RedisNode {
    /// A node from a URL: `redis://[[user:]password@]host[:port][/database]`, or `rediss://` for TLS
    /// with the feature `rustls`. `connect_timeout` bounds each attempt to connect.
    ///
    /// # Errors
    ///
    /// [`ConfigError`], which names the URL without its credentials.
    pub fn from_url(url: &str, connect_timeout: Duration) -> Result<Self, ConfigError> {
        Self::from_config(config::parse_url(url)?, connect_timeout)
    }

    /// A node from a fred configuration for one server that stands alone.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] for a cluster or sentinel configuration.
    pub fn from_config(config: Config, connect_timeout: Duration) -> Result<Self, ConfigError> {
        let name = config::node_name(&config)?;
        Ok(Self::new(name, config, None, connect_timeout))
    }

    /// The master of the deployment that is described, or the server.
    ///
    /// `login`: for the sentinels. `key`: one of our keys, which all lie in one slot of a Cluster.
    pub(crate) fn alone(
        config: Config,
        login: Login,
        key: &str,
        connect_timeout: Duration,
    ) -> Result<Self, ConfigError> {
        let Some(deployment) = Deployment::of(&config, login, key, connect_timeout) else {
            let node = Self::from_config(config, connect_timeout)?;
            return Ok(Self { most_together: MOST_TO_ONE, ..node });
        };
        let name = if let ServerConfig::Sentinel { service_name, .. } = &config.server {
            NodeName::new(service_name)
        } else {
            NodeName::new("cluster")
        };
        let node = Self::new(name, config, Some(Arc::new(deployment)), connect_timeout);
        Ok(Self { most_together: MOST_TO_ONE, ..node })
    }

    fn new(
        name: NodeName,
        config: Config,
        deployment: Option<Arc<Deployment>>,
        connect_timeout: Duration,
    ) -> Self {
        let forbidden: Arc<Forbidden> = Arc::default();
        let most_together = MOST_TOGETHER;
        Self { name, config, deployment, connect_timeout, forbidden, most_together }
    }

    /// The same node under another name.
    #[must_use]
    pub fn named(self, name: NodeName) -> Self {
        Self { name, ..self }
    }

    async fn open(
        &self,
        master: Option<&Master>,
        version: RespVersion,
    ) -> Result<(Client, Task), NodeFailure> {
        let mut config = self.config.clone();
        if let Some(Master { host, port, .. }) = master {
            config.server = ServerConfig::new_centralized(host.as_str(), *port);
        }
        open(&config, version, self.connect_timeout).await
    }

    /// A server that expects TLS, or expects none, does not say so.
    fn with_hint_of_tls(&self, failure: NodeFailure) -> NodeFailure {
        let NodeFailure::Unreachable { cause } = &failure else { return failure };
        let hint = if self.config.uses_tls() && is_silence(cause) {
            "perhaps the server does not speak TLS on this port"
        } else if !self.config.uses_tls() && cause.contains("reset by peer") {
            "perhaps the server expects TLS on this port: rediss://"
        } else {
            return failure;
        };
        unreachable(&format!("{cause}; {hint}"))
    }

    async fn connect_and_set_up(&self, stale: &[LinkId]) -> Result<RedisLink, NodeFailure> {
        let master = match &self.deployment {
            Some(deployment) => Some(deployment.master().await?),
            None => None,
        };
        let mut opened = self.open(master.as_ref(), RespVersion::RESP3).await;
        if opened.as_ref().is_err_and(speaks_resp2_only) {
            opened = self.open(master.as_ref(), RespVersion::RESP2).await;
        }
        let (client, mut task) = opened?;
        let commands = Commands {
            client: client.clone(),
            timeout: self.connect_timeout,
            forbidden: Arc::clone(&self.forbidden),
        };
        let subscription: Arc<Subscription> = Arc::new(Subscription::new(&commands));
        let (id, has_ended_stale) = tokio::select! {
            biased;
            // fred takes commands after its task has ended and never answers them.
            _ = &mut task => return Err(unreachable("the connection was closed")),
            set_up = commands.set_up(stale) => set_up.map_err(|failure| cannot_serve(&failure))?,
        };
        let digests = Script::WORK.map(|script| digest(&script.text_for(&id.run_id)));
        let (first, channel) = (Entropy::System.bits(), Entropy::System.bits());
        Ok(RedisLink {
            id,
            has_ended_stale,
            messages: client.message_rx(),
            client,
            task,
            digests,
            numbers: AtomicU64::new(u64::try_from(first >> 64).unwrap_or(0)),
            channel: format!("{:016x}", channel >> 64),
            subscription,
            forbidden: Arc::clone(&self.forbidden),
            reigns_in: self.deployment.clone().zip(master),
            is_deposed: Arc::default(),
            most_together: self.most_together,
        })
    }
}

/// In our words, or in fred's.
fn is_silence(cause: &str) -> bool {
    cause.starts_with("no answer") || cause.contains("timed out")
}

/// Whether the server does not know how to change to RESP3.
fn speaks_resp2_only(failure: &NodeFailure) -> bool {
    let told = failure.to_string();
    told.contains("NOPROTO") || told.contains("unknown command") && told.contains("HELLO")
}

impl fmt::Debug for RedisNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisNode").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Sealed for RedisNode {}

impl Node for RedisNode {
    type Link = RedisLink;

    fn name(&self) -> &NodeName {
        &self.name
    }

    async fn connect(&self, stale: &[LinkId]) -> Result<RedisLink, NodeFailure> {
        tokio::time::timeout(self.connect_timeout, self.connect_and_set_up(stale))
            .await
            .unwrap_or_else(|_| Err(unreachable("no answer to the connection attempt")))
            .map_err(|failure| self.with_hint_of_tls(failure))
    }
}
