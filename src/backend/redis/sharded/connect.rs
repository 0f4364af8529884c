//! Waits for the shards to connect, without letting one hold up the others.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::time::timeout;

use crate::{
    backend::{
        interface::Administration,
        redis::backend::RedisBackend,
        status::{NodeEvents, NodeState, NodeStatus},
    },
    types::ConnectError,
};

/// How long to wait for the remaining shards once one has connected.
const GRACE: Duration = Duration::from_millis(1_200);

/// Fails only if every shard does.
pub(super) async fn wait_for_shards(
    shards: &[Arc<RedisBackend>],
    limit: Duration,
) -> Result<(), ConnectError> {
    wait_for_any(shards, limit).await?;
    let others = join_all(shards.iter().map(|shard| wait_unless_unreachable(shard, limit)));
    timeout(GRACE, others).await.ok();

    for node in shards.iter().flat_map(|shard| shard.nodes()) {
        let NodeStatus { node, state, .. } = node.status();
        if matches!(state, NodeState::Refused { .. } | NodeState::Unreachable { .. }) {
            tracing::warn!(%node, %state, "connected without this shard; its locks are unavailable");
        }
    }
    Ok(())
}

/// Returns the earliest error, because a refusal comes before a timeout and explains more.
async fn wait_for_any(shards: &[Arc<RedisBackend>], limit: Duration) -> Result<(), ConnectError> {
    let mut results: FuturesUnordered<_> =
        shards.iter().map(|shard| shard.connected(limit)).collect();
    let mut first_error = None;
    while let Some(result) = results.next().await {
        let Err(error) = result else { return Ok(()) };
        first_error.get_or_insert(error);
    }
    Err(first_error.unwrap_or(ConnectError::NoNodes))
}

async fn wait_unless_unreachable(shard: &RedisBackend, limit: Duration) {
    let mut events = NodeEvents::new(shard.nodes().into_iter());
    let unreachable = async {
        while let Some(status) = events.next().await {
            if matches!(status.state, NodeState::Unreachable { .. }) {
                break;
            }
        }
    };
    tokio::select! {
        biased;
        () = unreachable => {}
        _ = shard.connected(limit) => {}
    }
}
