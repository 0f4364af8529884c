//! [Admits](super::admit) all reachable shards of a Cluster during one wait.

use std::time::Duration;

use futures::future::join_all;

use super::admit;
use crate::{
    backend::{
        admit::{AdmitError, FleetAdmission},
        redis::{link::RedisNode, safety::admission::Fleet},
    },
    runtime::{Clock, RandomSource},
    types::NodeFailure,
};

const EMPTY: &str = "it is empty until a client connects";

/// Checks the shards without writing to them. `ttl` is the longest TTL that is still in use.
pub(crate) async fn prepare(
    shards: Vec<(RedisNode, Fleet)>,
    ttl: Duration,
) -> Result<FleetAdmission, AdmitError> {
    let connections = join_all(shards.iter().map(|(node, _)| node.connect(&[]))).await;
    let is_any_reachable = connections.iter().any(Result::is_ok);

    let mut unreachable = Vec::new();
    let mut plans = Vec::new();
    for ((node, fleet), connected) in shards.into_iter().zip(connections) {
        let name = node.name().clone();
        match connected {
            Err(NodeFailure::Unreachable { cause }) if is_any_reachable => {
                unreachable.push((name, cause));
            }
            _ => {
                let plan =
                    admit::prepare(vec![node], fleet, ttl, Clock::System, RandomSource::System);
                match plan.await {
                    Err(AdmitError::NoFleet) => unreachable.push((name, EMPTY.to_owned())),
                    plan => plans.push(plan?),
                }
            }
        }
    }
    if plans.is_empty() {
        return Err(AdmitError::NoFleet);
    }

    let wait = plans.iter().map(FleetAdmission::wait).max().unwrap_or_default();
    let results = join_all(plans.into_iter().map(|plan| plan.apply));
    let apply = Box::pin(async move { results.await.into_iter().collect() });
    Ok(FleetAdmission { unreachable, wait, apply })
}
