//! Detects that a connection is denied because its user has been replaced.
//!
//! The server closes the connections of a deleted user, but not those of one that has lost its
//! permissions. Permissions belong to the user's name, so a connection is given up only if the
//! credentials callback returns another one that can log in. Until then, it may still be able to renew locks.

use std::sync::Arc;

use tokio::time::timeout;

use super::{
    adapter::{Client, Connector, Purpose, Socket, while_open},
    host_port::HostPort,
};
use crate::{
    backend::{redis::protocol::Inspection, relogin::Relogins},
    runtime::{Clock, Mutex},
    types::{ErrorCode, NodeFailure},
};

/// Shared by all connections to a node that has a credentials callback.
#[derive(Debug)]
pub(super) struct Login {
    connector: Arc<Connector>,
    relogins: Mutex<Relogins>,
}

impl Login {
    pub(super) fn of(connector: &Arc<Connector>) -> Option<Arc<Self>> {
        let login = Self { connector: Arc::clone(connector), relogins: Mutex::default() };
        connector.has_callback().then(|| Arc::new(login))
    }

    /// Whether `inspection` shows a denial, and a new connection would have another user than `client`.
    pub(super) async fn is_outdated(
        &self,
        client: &Client,
        addresses: impl FnOnce() -> Vec<HostPort>,
        inspection: &Result<Inspection, NodeFailure>,
    ) -> bool {
        let is_denied = match inspection {
            Ok(info) => !info.forbidden.is_empty(),
            Err(failure) => failure.error_code() == Some(ErrorCode::NoPerm),
        };
        if !is_denied || !self.relogins.lock().denied(Clock::System.now()) {
            return false;
        }

        timeout(self.connector.timeout, self.has_successor(client, addresses())).await == Ok(true)
    }

    async fn has_successor(&self, client: &Client, mut servers: Vec<HostPort>) -> bool {
        if servers.is_empty() {
            servers = self.connector.seeds();
        }
        let Some(server) = servers.first() else { return false };
        let Ok(Some(current)) = self.connector.credentials(server).await else { return false };
        if current.username == client.username() {
            return false;
        }

        let opened = self.connector.open_any(&servers, Purpose::Data, Some(&current)).await;
        let Ok(Socket { client, mut task }) = opened else { return false };
        while_open(&mut task, client.request("INFO", &[])).await.is_ok()
    }
}
