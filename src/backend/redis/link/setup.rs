//! Identifies a new connection and kills its predecessors on the server.

use super::commands::Commands;
use crate::{
    backend::redis::{
        protocol::{
            LinkId,
            server_info::{identifies_process, info_field, run_id},
        },
        wire::failure::{CLOSED_IN_HANDSHAKE, is_closed, unreachable},
    },
    types::{ErrorCode, NodeFailure},
};

const NO_RUN_ID: &str = "INFO reports no usable run_id, so restarts and failovers cannot be detected; if this is a \
    serverless service that never loses an acknowledged write, use its URL alone, with serverless()";
const IS_SENTINEL: &str = "it is a sentinel, not a data server; use \
    rediss-sentinel://host:port?sentinelServiceName=<master name> (redis-sentinel:// without TLS)";

impl Commands {
    /// Identifies this connection and kills the `stale` ones. Also returns whether all of them are
    /// known to be closed.
    ///
    /// `stale` lists the client's earlier connections, whose delayed commands could otherwise still
    /// run. Fails with `Unfit` for a sentinel, or if a required `run_id` is missing.
    pub(super) async fn set_up(
        &self,
        stale: &[LinkId],
        is_serverless: bool,
    ) -> Result<(LinkId, bool), NodeFailure> {
        // A later connection needs this ID to kill this one.
        let read_id = async {
            if is_serverless { Ok(None) } else { self.send_optional("CLIENT ID", &[]).await }
        };
        let (info, client_id) = futures::join!(self.send("INFO", &["server"]), read_id);

        let info = info?.to_text().unwrap_or_default();
        let is_sentinel = info_field(&info, "redis_mode") == Some("sentinel")
            || info_field(&info, "server_mode") == Some("sentinel");
        if is_sentinel {
            return Err(NodeFailure::Unfit { reason: IS_SENTINEL.to_owned() });
        }

        let run_id = run_id(&info).to_owned();
        if is_serverless {
            // The process behind a serverless node can change undetected. Client IDs are only
            // unique within one process, so `CLIENT KILL` could hit another client.
            // Nothing is killed, so the stale connections only count as closed if there are none.
            return Ok((LinkId { run_id, client_id: None }, stale.is_empty()));
        }
        if !identifies_process(&run_id) {
            return Err(NodeFailure::Unfit { reason: NO_RUN_ID.to_owned() });
        }

        let client_id = client_id?.and_then(|id| id.as_integer());

        // Skip the connections to other server processes, whose IDs could belong to other clients here.
        let mut has_ended_stale = true;
        for old in stale.iter().filter(|old| old.run_id == run_id) {
            has_ended_stale &= self.kill(old).await?;
        }
        Ok((LinkId { run_id, client_id }, has_ended_stale))
    }

    /// Kills an old connection to the same process, discarding its buffered commands. Returns
    /// `false` if that is not possible. The commands may then still execute, and any lock they set
    /// lasts until its TTL expires.
    async fn kill(&self, old: &LinkId) -> Result<bool, NodeFailure> {
        let Some(id) = old.client_id else { return Ok(false) };
        Ok(self.send_optional("CLIENT KILL", &["ID", &id.to_string()]).await?.is_some())
    }
}

/// Classifies a setup failure as permanent or retryable.
pub(super) fn cannot_serve(failure: &NodeFailure) -> NodeFailure {
    if let NodeFailure::Unreachable { cause } | NodeFailure::Disconnected { cause } = failure
        && is_closed(cause)
    {
        return unreachable(CLOSED_IN_HANDSHAKE);
    }
    if let NodeFailure::Unreachable { .. } = failure {
        return failure.clone();
    }

    let reason = failure.to_string();
    let is_permanent =
        matches!(failure, NodeFailure::Unfit { .. }) || ErrorCode::NoPerm.appears_in(&reason);
    if is_permanent { NodeFailure::Unfit { reason } } else { unreachable(&reason) }
}
