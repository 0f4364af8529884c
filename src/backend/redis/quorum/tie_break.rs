//! Breaks a tie between attempts that do not wait for another holder.
//!
//! Callers that start together can split the votes, so that none of them has a quorum although the
//! lock is free. The oldest of them therefore keeps its votes, and queues for those that the others
//! release when they fail. Without the queue, new callers would take those votes first.
//!
//! A refusal names the key's owner, and shows whether that *rival* started later than the caller.
//!
//! - A rival with a quorum ends the attempt, so a held lock costs no extra round trip.
//! - An earlier rival may already have failed. A caller with a vote therefore repeats its request
//!   once before it yields.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{claim::Claim, decision::decide};
use crate::{
    backend::redis::safety::{
        IfHeld,
        tally::{Decision, PerNode, Tally, quorum},
    },
    runtime::Backoff,
    types::{Answer, LockParams, NodeOutcome},
};

/// The backoff between the rounds of a tie-break.
const TIE_BREAK: Backoff =
    Backoff { first: Duration::from_millis(2), cap: Duration::from_millis(20) };
/// The rivals have yielded, and their releases have arrived, within this many round trips.
const ROUND_TRIPS: u32 = 8;
/// No round starts after this many node timeouts.
const MAX_NODE_TIMEOUTS: u32 = 4;
/// The ID with which a node names any readers.
const READERS: u64 = 0;

/// The owner that a node has named in its refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rival {
    /// `None` for an owner that the node cannot name, such as another library's.
    id: Option<u64>,
    is_later: bool,
}

/// Repeats the refused requests of an attempt that has `started` one round trip ago. Returns whether a
/// quorum granted the lock.
pub(super) async fn break_tie(claim: &mut Claim, params: &LockParams, started: Instant) -> bool {
    let node_timeout = params.node_timeout;
    let mut round_trip = started.elapsed();
    let mut rivals: PerNode<Option<Rival>> = claim.votes.outcomes().map(|_| None).collect();
    let mut if_held = IfHeld::Refuse;
    let mut round = 0_u32;

    // 1. Yield to a holder, and to an earlier caller.
    while may_win_tie(claim.votes.outcomes(), &mut rivals) {
        // 2. Back off, unless there would be no time left to leave the queues.
        let random = &claim.quorum().random;
        let delay = if round > 0 { TIE_BREAK.random_delay(round, random) } else { Duration::ZERO };
        let has_failure = claim.votes.outcomes().any(|node| matches!(node, NodeOutcome::Failed(_)));
        let limit = time_limit(has_failure, round_trip, node_timeout);
        let time_to_leave = if if_held == IfHeld::BreakTie { round_trip } else { Duration::ZERO };
        if started.elapsed().saturating_add(delay).saturating_add(time_to_leave) >= limit {
            break;
        }
        if round > 0 {
            sleep(delay).await;
        }

        // 3. Only the oldest caller queues. One that may still yield must not be handed its votes.
        if claim.votes.outcomes().filter_map(rival).all(|rival| rival.is_later) {
            if_held = IfHeld::BreakTie;
        }

        // 4. Repeat the refused requests.
        tracing::debug!(lock = claim.key().as_str(), round, "retrying to break a tie");
        let refused = claim.votes.indices(|outcome| rival(outcome).is_some());
        let sent = Instant::now();
        claim.send(refused, params, if_held, None);
        if decide(claim, node_timeout).await == Decision::Granted {
            return true;
        }
        round_trip = round_trip.max(sent.elapsed());
        round = round.saturating_add(1);
    }

    let may_be_handed_a_quorum = if_held == IfHeld::BreakTie && !has_quorum(&rivals);
    may_be_handed_a_quorum && leave_queues(claim, params, started).await
}

/// Returns whether the caller has been handed a quorum since its last round. The others yield to any
/// quorum that they see, so it must not give one up unknowingly.
async fn leave_queues(claim: &mut Claim, params: &LockParams, started: Instant) -> bool {
    let open = claim.votes.indices(|node| rival(node).is_some() || *node == NodeOutcome::Pending);
    claim.send(open, params, IfHeld::LeaveTie, None);
    let longest = params.node_timeout.saturating_mul(MAX_NODE_TIMEOUTS + 1);
    let left = longest.saturating_sub(started.elapsed());
    decide(claim, left.min(params.node_timeout)).await == Decision::Granted
}

/// Returns until when rounds may start. A failed node can hide a holder's quorum, so the caller then
/// only outlasts rivals at its own distance, and stops after a timeout.
fn time_limit(has_failure: bool, round_trip: Duration, node_timeout: Duration) -> Duration {
    let longest = node_timeout.saturating_mul(MAX_NODE_TIMEOUTS);
    if !has_failure {
        longest
    } else if round_trip < node_timeout {
        round_trip.saturating_mul(ROUND_TRIPS).clamp(node_timeout, longest)
    } else {
        Duration::ZERO
    }
}

fn rival(outcome: &NodeOutcome) -> Option<Rival> {
    match *outcome {
        NodeOutcome::Answered(Answer::Rival { rival, is_later, .. }) => {
            Some(Rival { id: Some(rival), is_later })
        }
        NodeOutcome::Answered(Answer::Taken { .. }) => Some(Rival { id: None, is_later: false }),
        NodeOutcome::Answered(_) | NodeOutcome::Pending | NodeOutcome::Failed(_) => None,
    }
}

/// Whether a quorum of the refusals names the same writer.
pub(super) fn shows_holder<'a>(outcomes: impl Iterator<Item = &'a NodeOutcome>) -> bool {
    let writer = |outcome| rival(outcome).filter(|rival| rival.id != Some(READERS));
    has_quorum(&outcomes.map(writer).collect::<PerNode<_>>())
}

fn has_quorum(rivals: &[Option<Rival>]) -> bool {
    let ids = || rivals.iter().flatten().filter_map(|rival| rival.id);
    ids().any(|id| ids().filter(|other| *other == id).count() >= quorum(rivals.len()))
}

/// Decides after a round whether the caller continues, and updates each node's latest rival.
///
/// A round can end at its first refusals, so the outcomes alone may never show a rival's quorum.
fn may_win_tie<'a>(
    outcomes: impl Iterator<Item = &'a NodeOutcome> + Clone,
    rivals: &mut [Option<Rival>],
) -> bool {
    let has_vote = outcomes.clone().any(NodeOutcome::is_done);
    for (latest, outcome) in rivals.iter_mut().zip(outcomes.clone()) {
        let Some(rival) = rival(outcome) else { continue };
        let is_first_refusal = latest.replace(rival).is_none();
        let may_outlast = has_vote && is_first_refusal && rival.id.is_some();
        if !rival.is_later && !may_outlast {
            return false;
        }
    }
    !has_quorum(rivals) && Tally::of(outcomes).waiter_decision() != Some(Decision::NoQuorum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeFailure;

    /// `y` granted, `?` failed, `.` is pending, `x` has an unnamed owner, a digit is a later owner, and
    /// another letter an earlier one.
    fn outcomes(nodes: &str) -> Vec<NodeOutcome> {
        let outcome = |node: char| match node {
            'y' => NodeOutcome::Answered(Answer::Done),
            'x' => NodeOutcome::Answered(Answer::Taken { remaining: None }),
            '?' => NodeOutcome::Failed(NodeFailure::Unresponsive),
            '.' => NodeOutcome::Pending,
            _ => NodeOutcome::Answered(Answer::Rival {
                remaining: None,
                rival: node.into(),
                is_later: node.is_numeric(),
            }),
        };
        nodes.chars().map(outcome).collect()
    }

    #[test]
    fn only_the_oldest_caller_of_a_split_vote_keeps_its_votes() {
        // Spaces separate the rounds.
        let may_win = |rounds: &str| {
            let rounds: Vec<_> = rounds.split(' ').map(outcomes).collect();
            let mut rivals = vec![None; rounds[0].len()];
            rounds.iter().all(|round| may_win_tie(round.iter(), &mut rivals))
        };
        let continues = ["y12", "y1?", "123", "12.", "y1122", "1.? .2?", "1.? 2.? .1?"];
        for nodes in continues.into_iter().chain(["ya1", "ya1 y21"]) {
            assert!(may_win(nodes), "{nodes}");
        }
        let yields = ["a12", "yx1", "ya1 ya2", "y12 ya2"];
        for nodes in ["1", "y11", "yaa", "1??", "111..", "1.? .1?", "1.? y1?"].iter().chain(&yields)
        {
            assert!(!may_win(nodes), "{nodes}");
        }
    }

    #[test]
    fn only_a_quorum_of_one_named_owner_shows_a_holder() {
        for (nodes, is_held) in [
            ("a", true),
            ("11.", true),
            ("ab.", false),
            ("xxx", false),
            ("aa1..", false),
            ("\0", false),
        ] {
            assert_eq!(shows_holder(outcomes(nodes).iter()), is_held, "{nodes}");
        }
    }
}
