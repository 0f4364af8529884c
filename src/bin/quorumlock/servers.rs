//! Loads the server configuration and connects.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use quorumlock::{ConnectError, Diagnosis, Locker, LockerBuilder, NodeState};
use serde::Deserialize;
use tokio::time::{Instant, timeout};

use crate::{args, duration, failure::Failure, limits::End, tls::Tls};

/// The contents of the config file.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Fleet {
    pub(crate) nodes: Vec<String>,
    key_prefix: Option<String>,
    pub(crate) max_ttl: Option<String>,
    #[serde(default, rename = "existing_fleet")]
    pub(crate) is_existing: bool,
    #[serde(default)]
    serverless: bool,
    tls: Option<Tls>,
}

impl Fleet {
    /// Loads the configuration. The command line overrides the environment, which overrides the
    /// file.
    pub(crate) fn find(given: args::Servers) -> Result<Self, Failure> {
        let own = env::home_dir().unwrap_or_default().join(".config/quorumlock.toml");
        let usual = [own, PathBuf::from("/etc/quorumlock.toml")];
        let file = given.config.or_else(|| usual.into_iter().find(|file| file.exists()));
        let mut fleet = file.as_deref().map(read).transpose()?.unwrap_or_default();
        if !given.nodes.is_empty() {
            fleet.nodes = given.nodes;
        }
        if fleet.nodes.is_empty() {
            return Err(Failure::new(End::Usage, NO_NODES));
        }
        Ok(fleet)
    }

    /// Loads one config file, ignoring the command line and the environment.
    pub(crate) fn from_file(file: &Path) -> Result<Self, Failure> {
        read(file)
    }

    /// Returns the same settings for other nodes.
    pub(crate) fn with_nodes(&self, urls: &str) -> Self {
        Self { nodes: vec![urls.to_owned()], ..self.clone() }
    }

    pub(crate) fn builder(&self) -> Result<LockerBuilder, Failure> {
        let mut builder: LockerBuilder = Locker::builder().urls(&self.nodes.join(","));
        if let Some(prefix) = &self.key_prefix {
            builder = builder.key_prefix(prefix);
        }
        if let Some(max_ttl) = &self.max_ttl {
            let wrong = |why| Failure::new(End::Usage, &format!("max_ttl: {why}"));
            builder = builder.max_ttl(duration::parse(max_ttl).map_err(wrong)?);
        }
        if let Some(tls) = &self.tls {
            builder = tls.apply(builder)?;
        }
        if self.serverless {
            builder = builder.serverless();
        }
        Ok(if self.is_existing { builder.existing_fleet() } else { builder })
    }

    /// Checks each server. Returns nothing if the configuration is invalid; connecting reports that.
    pub(crate) async fn diagnose(&self) -> Vec<Diagnosis> {
        match self.builder().map(LockerBuilder::connect_lazy) {
            Ok(Ok(locker)) => locker.diagnose().await,
            Ok(Err(_)) | Err(_) => Vec::new(),
        }
    }

    /// Connects with a generous node timeout, for administrative commands.
    pub(crate) async fn connect(&self) -> Result<Locker, Failure> {
        self.connect_with(|builder| builder.node_timeout(ADMIN_NODE_TIMEOUT)).await
    }

    /// Connects, and waits briefly for nodes that are about to vote.
    pub(crate) async fn connect_settled(&self) -> Result<Locker, Failure> {
        let locker = self.connect().await?;
        let mut events = locker.node_events();
        let settled = async {
            while locker.nodes().iter().any(|node| votes_soon(&node.state)) {
                events.next().await;
            }
        };
        timeout(SETTLE_TIMEOUT, settled).await.ok();
        Ok(locker)
    }

    pub(crate) async fn connect_with(
        &self,
        options: impl FnOnce(LockerBuilder) -> LockerBuilder,
    ) -> Result<Locker, Failure> {
        options(self.builder()?).connect().await.map_err(|error| {
            let is_usage =
                !matches!(error, ConnectError::NoQuorum { .. } | ConnectError::Unfit { .. });
            Failure::new(if is_usage { End::Usage } else { End::NoQuorum }, &error)
        })
    }
}

/// The node timeout for administrative commands.
const ADMIN_NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a node that is about to vote.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

fn votes_soon(state: &NodeState) -> bool {
    let is_soon =
        |until: &Instant| until.saturating_duration_since(Instant::now()) < SETTLE_TIMEOUT;
    matches!(state, NodeState::Joining | NodeState::CatchingUp)
        || matches!(state, NodeState::Quarantined { until: Some(until), .. } if is_soon(until))
}

const NO_NODES: &str = "\
no servers configured. Set QUORUMLOCK_NODES to a comma-separated list of URLs, \
or add them to /etc/quorumlock.toml: nodes = [\"redis://127.0.0.1\"]";

fn read(file: &Path) -> Result<Fleet, Failure> {
    let wrong = |why: &str| Failure::new(End::Usage, &format!("{}: {why}", file.display()));
    let text = fs::read_to_string(file).map_err(|error| wrong(&error.to_string()))?;
    // The parser's error could contain a password.
    toml::from_str(&text).map_err(|_| wrong(FIELDS))
}

const FIELDS: &str = "invalid config file; the supported settings are nodes = [\"redis://…\", …], key_prefix = \"…\", max_ttl = \"60s\", serverless = true, \
    existing_fleet = true and a [tls] table with ca_file, cert_file, key_file and danger_skip_verification";
