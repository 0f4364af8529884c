//! Waits until the votes decide an attempt.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use super::claim::Claim;
use crate::{
    backend::redis::safety::tally::{Decision, Tally},
    types::NodeFailure,
};

/// Decides on the requests in flight, within `limit`.
pub(crate) async fn decide(claim: &mut Claim, limit: Duration) -> Decision {
    let quorum = Arc::clone(claim.quorum());
    let votes = &mut claim.votes;
    let decided = async {
        loop {
            if let Some(decision) = Tally::of(votes.outcomes()).decision() {
                return decision;
            }
            votes.next(|| quorum.clock.now()).await;
        }
    };
    if let Ok(decision) = timeout(limit, decided).await {
        return decision;
    }

    // Drivers enforce the timeout too, but not if they are overloaded or their runtime is stalled.
    votes.lease.give_up(&NodeFailure::Timeout { after: limit });
    Tally::of(votes.outcomes()).decision().unwrap_or(Decision::NoQuorum)
}
