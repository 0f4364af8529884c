//! Adds the cause and the remedy to a failed connection attempt.

use std::time::Duration;

use fred::types::config::Server;

use super::{
    RedisNode,
    reply::{announced_address_advice, timed_out, unreachable},
    socket::{Purpose, Socket},
};
use crate::{backend::redis::protocol::acl, types::NodeFailure};

impl RedisNode {
    /// Connects to the master that the sentinels or the Cluster announce at `addresses`, or to the
    /// configured server if there are none.
    pub(super) async fn open(&self, addresses: &[Server]) -> Result<Socket, NodeFailure> {
        *self.unreached_master.lock() = addresses.first().cloned();
        let opened = self.connector.open(addresses, Purpose::Data).await;
        let socket = opened.map_err(|failure| self.at_announced(addresses.first(), failure))?;
        *self.unreached_master.lock() = None;
        Ok(socket)
    }

    /// The failure of a connection attempt that has timed out after `limit`.
    pub(super) fn attempt_timed_out(&self, limit: Duration) -> NodeFailure {
        let slow_lookup = self.connector.slow_lookup(&self.connector.servers().hosts(), limit);
        slow_lookup.unwrap_or_else(|| {
            let master = self.unreached_master.lock().clone();
            self.at_announced(master.as_ref(), timed_out(self.connector.uses_tls()))
        })
    }

    fn at_announced(&self, master: Option<&Server>, failure: NodeFailure) -> NodeFailure {
        let (Some(master), NodeFailure::Unreachable { cause }) = (master, &failure) else {
            return failure;
        };
        let advice = announced_address_advice(master, self.connector.servers().is_clustered());
        unreachable(&format!("{cause}; {advice}"))
    }

    /// Appends the complete ACL rule if a data server has denied a command.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "an attempt to connect has no other failures"
    )]
    pub(super) fn with_acl_advice(&self, mut failure: NodeFailure) -> NodeFailure {
        let is_cluster = self.connector.servers().is_clustered();
        let text = match &mut failure {
            NodeFailure::Unfit { reason } => reason,
            // Discovery reports its failures in this way, but sentinels need other permissions.
            NodeFailure::Unreachable { cause } if is_cluster => cause,
            _ => return failure,
        };

        if let Some(keys) = self.mirroring.fleet_keys().filter(|_| text.contains("no permissions"))
        {
            let extra = match self.connector.database() {
                0 if is_cluster => " +cluster|nodes",
                0 => "",
                _ => " +select",
            };
            *text = format!("{text}; {}", acl::advice(keys, extra));
        }
        failure
    }
}
