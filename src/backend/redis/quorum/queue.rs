//! Collects the votes of an [attempt](mod@super::attempt) that waits for a held lock.
//!
//! Each node queues the request, and hands its key over when the holder releases it. The waiter repeats its request
//! from time to time, which keeps its queue entries and its votes from expiring.
//!
//! - If no node queues the waiter, as without the ACL permissions for queues, it releases a
//!   minority of votes after four offers and starts over.
//! - A waiter without votes retries about every 2 s, or once per TTL if that is shorter. It also
//!   retries when the lock is due to expire.
//! - Holders renew with `extend`, because another acquire request would offer their vote.
//! - After a hand-off, validity starts at the request time plus the time spent queued, minus drift,
//!   and never later than the notification's arrival.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    Quorum,
    claim::Claim,
    decision::decide,
    retry::{RetrySchedule, disconnected_nodes},
    tally::{Decision, Tally},
    throttle::{Permit, Request},
};
use crate::{
    runtime::Timer,
    types::{LockParams, NodeOutcome},
};

/// How one attempt waits in the nodes' queues.
pub(crate) struct Wait<'a, 'q> {
    pub(crate) end: Instant,
    /// Replaces the configured node timeout until `end`.
    pub(crate) node_timeout: Duration,
    /// Held while requests are in flight.
    pub(super) permit: &'a mut Option<Permit<'q>>,
}

/// Waits in the nodes' queues until the wait ends, and then sends one last request.
pub(super) async fn queue<'q>(
    quorum: &'q Quorum,
    claim: &mut Claim,
    params: &LockParams,
    wait: Wait<'_, 'q>,
) -> Decision {
    let Wait { end, node_timeout, permit } = wait;
    let patient = &LockParams { node_timeout, ..*params };
    let (mut schedule, mut timer) = (RetrySchedule::new(params, claim.owner()), Timer::default());
    claim.send(0..claim.votes.len(), patient, true);
    loop {
        if let Some(decision) = Tally::of(claim.votes.outcomes()).waiter_decision() {
            return decision;
        }
        // That node will never vote for this owner ID. The next attempt has a new ID and the same
        // queue position.
        if claim.votes.is_in_doubt() {
            return Decision::Contended;
        }
        // Releasing the votes lets one of the other waiters win.
        if schedule.is_deadlocked(&claim.votes) {
            return Decision::Contended;
        }
        permit.take_if(|_| !claim.votes.awaits_replies());
        let (due, again) = schedule.next(&claim.votes);
        let may_poll = async {
            timer.until(Some((due.min(end), ()))).await;
            if permit.is_none() {
                *permit = quorum.permit(Request::Poll, end).await;
            }
        };
        tokio::select! {
            biased;
            took = claim.votes.next(|| quorum.clock.now()) => {
                schedule.answered_after(took);
                claim.send(disconnected_nodes(&claim.votes), patient, true);
            }
            () = may_poll => {
                // A driver that ends with its runtime never replies to the requests in flight.
                if Instant::now() >= end || quorum.closed().is_some() {
                    break;
                }
                schedule.record_retry(again);
                claim.send(again.indices(&claim.votes), patient, true);
            }
        }
    }
    if permit.is_none() {
        return Decision::Contended;
    }
    // Votes are refreshed without being offered. Elsewhere the request must replace the queue
    // entry, or the key could be handed to this owner a second time after another client has held
    // the lock.
    let queued = claim.votes.indices(|outcome| !outcome.is_done());
    claim.send(claim.votes.indices(NodeOutcome::is_done), params, false);
    claim.send(queued, params, true);
    Box::pin(decide(claim, params.node_timeout)).await
}
