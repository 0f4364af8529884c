//! Opens and sets up the connections of one node.

use std::{fmt, future::poll_fn, sync::Arc, time::Duration};

use tokio::time::timeout;

use super::{
    commands::Commands,
    connection::RedisLink,
    dialer::{Dialed, Dialer},
    forbidden::Forbidden,
    recent::RecentConnection,
    setup::cannot_serve,
};
use crate::{
    backend::redis::{
        protocol::{LinkId, mirror::Mirroring},
        wire::{
            Event, Events,
            failure::{CLOSED, unreachable},
        },
    },
    runtime::{Clock, RandomSource},
    types::{NodeFailure, NodeName},
};

/// The timeout for each administrative command and for connecting. It exceeds the timeout of a discovery
/// query, so that the more specific discovery error is reported.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct NodeSettings {
    pub(crate) name: NodeName,
    pub(crate) connect_timeout: Duration,
    pub(crate) is_serverless: bool,
    pub(crate) clock: Clock,
    pub(crate) random: RandomSource,
}

/// A standalone Redis or Valkey server, or the master of a Sentinel or Cluster deployment. `Debug`
/// omits the credentials.
pub struct RedisNode {
    pub(super) settings: NodeSettings,
    pub(super) dialer: Box<dyn Dialer>,
    forbidden: Arc<Forbidden>,
    pub(super) mirroring: Arc<Mirroring>,
    pub(super) recent: RecentConnection,
}

impl RedisNode {
    pub(crate) fn new(settings: NodeSettings, dialer: impl Dialer + 'static) -> Self {
        Self {
            settings,
            dialer: Box::new(dialer),
            forbidden: Arc::default(),
            mirroring: Arc::default(),
            recent: RecentConnection::default(),
        }
    }

    /// Returns the node's name.
    #[must_use]
    pub fn name(&self) -> &NodeName {
        &self.settings.name
    }

    /// The node's name, followed by its database number unless that is 0.
    #[cfg(feature = "cli")]
    pub(crate) fn location(&self) -> String {
        match self.dialer.database() {
            0 => self.name().to_string(),
            database => format!("{}/{database}", self.name()),
        }
    }

    /// Connects within the node's timeout, and tries to kill the `stale` connections to the same server
    /// process. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`NodeFailure::Unreachable`] if a retry may succeed, and [`NodeFailure::Unfit`]
    /// otherwise.
    pub async fn connect(&self, stale: &[LinkId]) -> Result<RedisLink, NodeFailure> {
        let limit = self.settings.connect_timeout;
        let Ok(connected) = timeout(limit, Box::pin(self.connect_and_set_up(stale))).await else {
            return Err(self.dialer.timed_out(limit));
        };
        connected.map_err(|failure| match self.mirroring.fleet_keys() {
            Some(keys) => self.dialer.with_advice(failure, keys),
            None => failure,
        })
    }

    /// Connects to the master, and verifies that it is the expected server.
    ///
    /// Also kills the `stale` connections: this client's earlier ones, whose delayed commands could
    /// otherwise still run.
    async fn connect_and_set_up(&self, stale: &[LinkId]) -> Result<RedisLink, NodeFailure> {
        let mut dialed = self.dialer.dial().await?;
        let Dialed { wire, route, .. } = &mut dialed;
        let commands = Commands {
            node: self.name().clone(),
            connection: Arc::clone(&wire.connection),
            timeout: None,
            forbidden: Arc::clone(&self.forbidden),
            loaded: Arc::default(),
            mirroring: Arc::clone(&self.mirroring),
            random: self.settings.random.clone(),
        };

        let set_up = async {
            let (id, has_ended_stale) = commands.set_up(stale, self.settings.is_serverless).await?;
            route.verify(&commands, &id.run_id).await?;
            Ok((id, has_ended_stale))
        };
        let result = tokio::select! {
            biased;
            () = closed(&mut *wire.events) => Err(unreachable(CLOSED)),
            result = set_up => result,
        };
        let (id, has_ended_stale) = result.map_err(|failure| cannot_serve(&failure))?;
        Ok(RedisLink::new(dialed, commands, id, has_ended_stale))
    }

    /// Opens a connection for administrative commands. It closes when the link is dropped.
    pub(super) async fn admin_connection(&self) -> Result<(Commands, RedisLink), NodeFailure> {
        let mut connected = timeout(ADMIN_TIMEOUT, self.connect(&[])).await;
        if connected.is_err() && self.dialer.has_slow_lookup() {
            // This attempt takes over the lookup, and has the longer connect timeout.
            connected = Ok(self.connect(&[]).await);
        }
        let link = connected.map_err(|_| self.dialer.timed_out(ADMIN_TIMEOUT))??;
        Ok((link.commands.with_timeout(ADMIN_TIMEOUT), link))
    }
}

async fn closed(events: &mut dyn Events) {
    while let Event::Message(_) = poll_fn(|context| events.poll_next(context)).await {}
}

impl fmt::Debug for RedisNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisNode").field("name", self.name()).finish_non_exhaustive()
    }
}
