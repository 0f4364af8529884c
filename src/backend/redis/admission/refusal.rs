//! The requirements that a server must meet to be used as a node.

use super::{Fleet, FleetView, Observation};
use crate::{
    backend::redis::protocol::{Facts, FleetKeys, Server, server_info::MIN_REDIS_VERSION},
    types::node::NodeName,
};

/// The member list of a node that no client may use. Without the comma, any single-node client
/// would accept it.
pub(crate) const RETIRED: &str = "none, retired by a fleet reset";

/// Why a server cannot be a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("it is {0}, not Redis or Valkey, so data loss cannot be detected")]
    OtherServer(String),
    #[error("{server} is too old; upgrade to Redis 6.0 or later")]
    TooOld { server: Server },
    #[error("it is a replica; use the address of its master")]
    Replica,
    #[error("it is a node of a cluster; use a single redis-cluster:// URL")]
    Cluster,
    #[error("the user lacks ACL permissions for {commands} on {key}; see docs/operations.md")]
    Forbidden { commands: String, key: String },
    #[error("it is the same server as {0}")]
    SameServer(NodeName),
    #[error(
        "it belongs to a different node list ({0}); use the same list in all clients, or run `quorumlock fleet reset`"
    )]
    OtherMembers(String),
    #[error(
        "it was retired by a fleet reset; use the new node list, or repeat the reset if it was interrupted"
    )]
    Retired,
    #[error("the key {0} is not a marker written by quorumlock; choose another key_prefix")]
    NoMarker(String),
    #[error("the key {0} is not a number below 2^53")]
    NoNumber(String),
}

/// Checks the requirements that do not depend on the other nodes.
pub(crate) fn check_server(info: &Facts, keys: &FleetKeys) -> Result<(), Refusal> {
    match &info.server {
        Server::Other(name) => return Err(Refusal::OtherServer(name.clone())),
        Server::Redis(major, _) if *major < MIN_REDIS_VERSION => {
            return Err(Refusal::TooOld { server: info.server.clone() });
        }
        Server::Redis(..) | Server::Valkey(..) => {}
    }
    if info.is_cluster {
        return Err(Refusal::Cluster);
    }
    if !info.is_master {
        return Err(Refusal::Replica);
    }
    if !info.forbidden.is_empty() {
        let (commands, key) = (info.forbidden.join(", "), keys.marker.as_str().to_owned());
        return Err(Refusal::Forbidden { commands, key });
    }
    Ok(())
}

impl Fleet {
    /// Checks that the server at `index` can be used as a node.
    pub(super) fn check(
        &self,
        index: usize,
        view: &FleetView,
        observed: &Observation,
    ) -> Result<(), Refusal> {
        let info = &observed.info;
        check_server(info, &self.keys)?;
        let earlier = view.nodes.iter().zip(&self.names).take(index);
        for (observed, name) in earlier {
            if observed.as_ref().is_some_and(|s| s.is_reachable && s.info.run_id == info.run_id) {
                return Err(Refusal::SameServer(name.clone()));
            }
        }
        if info.max.is_none() {
            return Err(Refusal::NoNumber(self.keys.max.as_str().to_owned()));
        }
        self.check_marker(index, view, observed)
    }

    fn check_marker(
        &self,
        index: usize,
        view: &FleetView,
        observed: &Observation,
    ) -> Result<(), Refusal> {
        let Some(marker) = &observed.marker else {
            let is_there = observed.info.marker.is_some();
            let refusal = || Refusal::NoMarker(self.keys.marker.as_str().to_owned());
            return if is_there { Err(refusal()) } else { Ok(()) };
        };
        // A new fleet may take over another fleet's node, but never takes one back. Otherwise two
        // fleets would keep overwriting each other's markers.
        let had_own = view.had_own.get(index) == Some(&true);
        let is_ours = self.marker_of(observed).is_some() || self.is_new && !had_own;
        if is_ours {
            Ok(())
        } else if marker.members == RETIRED {
            Err(Refusal::Retired)
        } else {
            Err(Refusal::OtherMembers(marker.members.clone()))
        }
    }
}
