//! What is asked on a new connection first, and what is left of the old ones.

use super::{
    look::Commands,
    reply::{run_id_of, unreachable},
};
use crate::node::{LinkId, NodeFailure};

impl Commands {
    /// Which connection it is, and whether nothing is left of the stale ones.
    pub(super) async fn set_up(self, stale: &[LinkId]) -> Result<(LinkId, bool), NodeFailure> {
        let info = self.ask("INFO", &["server"]).await?;
        let run_id = info.as_str().as_deref().and_then(run_id_of);
        let run_id = run_id.ok_or_else(|| NodeFailure::Unfit {
            reason: "not a Redis or Valkey server: its INFO has no run_id".to_owned(),
        })?;
        let client_id = self.ask_if_allowed("CLIENT ID", &[]).await?;
        let mut has_ended_stale = true;
        for old in stale.iter().filter(|old| old.run_id == run_id) {
            has_ended_stale &= self.kill(old).await?;
        }
        Ok((LinkId { run_id, client_id: client_id.and_then(|id| id.as_i64()) }, has_ended_stale))
    }

    /// Closes what is left of an old connection to the same process, unread. Should the server not
    /// let us, a command in its buffers can still run later; its ttl bounds what that leaves.
    async fn kill(&self, old: &LinkId) -> Result<bool, NodeFailure> {
        let Some(id) = old.client_id else { return Ok(false) };
        Ok(self.ask_if_allowed("CLIENT KILL", &["ID", &id.to_string()]).await?.is_some())
    }
}

/// What a failure in this means for the attempt to connect.
pub(super) fn cannot_serve(failure: &NodeFailure) -> NodeFailure {
    let reason = failure.to_string();
    let is_for_good = matches!(failure, NodeFailure::Unfit { .. }) || reason.contains("NOPERM");
    if is_for_good { NodeFailure::Unfit { reason } } else { unreachable(&reason) }
}
