//! What the replies to a renewal or release prove about the ownership of a lock.
//!
//! The functions are pure, and return `None` while pending replies can still decide the result.
//! `is_rejoining` returns whether a node is awaiting admission, as it does after a restart.
//!
//! Restarted and voting nodes are counted separately, because a quarantined node cannot grant the
//! lock to another client. If one node restarts while a waiter has the key on another, the lock is
//! at risk but not lost.

use crate::{
    backend::redis::safety::tally::{Ownership, Tally},
    types::{Answer, NodeFailure, NodeOutcome, blocking},
};

static UNKNOWN: NodeOutcome = NodeOutcome::Failed(NodeFailure::NotAsked);
static MISSING: NodeOutcome = NodeOutcome::Answered(Answer::Missing);
static PENDING: NodeOutcome = NodeOutcome::Pending;

/// The origin of the holder's key on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The node voted in the acquisition, or confirmed a renewal.
    Vote,
    /// It was handed off just after the grant, most likely by the previous holder.
    PromptHandOff,
    /// It arrived later, possibly after another client held the lock.
    Late,
}

fn lacks_key(outcome: &NodeOutcome) -> bool {
    matches!(outcome, NodeOutcome::Answered(_)) && !outcome.is_done()
}

/// The verdict on a renewal.
///
/// A restart and a waiter's minority vote can together leave the key on too few nodes. That is not
/// a loss: the restarted node grants nothing, so no other client has a quorum, and the next renewal
/// can win the waiter's node back.
pub(super) fn after_renewal<'a>(
    outcomes: impl IntoIterator<Item = &'a NodeOutcome, IntoIter: Clone>,
    is_rejoining: impl Fn(usize) -> bool,
) -> Option<Ownership> {
    let outcomes = outcomes.into_iter();
    let verdict = Tally::of(outcomes.clone()).verdict()?;
    if verdict != Ownership::Gone {
        return Some(verdict);
    }

    // Too few nodes have the key. The lock is gone if the nodes that lost their data alone rule out a quorum.
    let has_lost_data: Vec<bool> = outcomes
        .clone()
        .enumerate()
        .map(|(node, outcome)| lacks_key(outcome) && is_rejoining(node))
        .collect();
    let losses = has_lost_data.iter().filter(|has_lost| **has_lost).count();
    if losses >= blocking(has_lost_data.len()) {
        return Some(Ownership::Gone);
    }

    // Otherwise, count again with those nodes' replies treated as unknown.
    let others = outcomes
        .zip(has_lost_data)
        .map(|(outcome, has_lost)| if has_lost { &UNKNOWN } else { outcome });
    Tally::of(others).verdict()
}

/// Returns whether the replies to a release show that the lock was still held.
///
/// `origins` separates the *voters*, which granted or renewed the lock, from the nodes that *handed
/// off* the key afterwards because the holder was still in their queue. A handed-off key is weaker
/// evidence: after a clock jump, another client may have held and released the lock first. Such a
/// key can therefore replace an unavailable voter, but never a voter that lost the key while it
/// could grant the lock.
pub(super) fn after_release(
    outcomes: &[NodeOutcome],
    origins: &[Origin],
    is_rejoining: impl Fn(usize) -> bool,
) -> Option<Ownership> {
    // 1. Check the replies of the voters.
    let mut has_voter_lost_key = false;
    let mut awaits_voter = false;
    for (node, outcome) in outcomes.iter().enumerate() {
        let is_voter = origins.get(node) == Some(&Origin::Vote);
        if is_voter {
            has_voter_lost_key = has_voter_lost_key || (lacks_key(outcome) && !is_rejoining(node));
            awaits_voter = awaits_voter || *outcome == PENDING;
        }
    }

    // 2. Discount the handed-off keys that prove nothing.
    let evidence = outcomes.iter().zip(origins).map(|(outcome, origin)| {
        let was_handed_off = outcome.is_done() && *origin != Origin::Vote;
        if !was_handed_off {
            return outcome;
        }

        if has_voter_lost_key {
            // That voter could have granted the lock to another client.
            &MISSING
        } else if awaits_voter {
            // The pending voter may still report that it has lost the key.
            &PENDING
        } else if *origin == Origin::Late {
            // The key arrived so long after the grant that another client may have held the lock first.
            &UNKNOWN
        } else {
            outcome
        }
    });

    // 3. Count as for a renewal.
    after_renewal(evidence, is_rejoining)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One character per node: `y` has the key, `n` lacks it, `r` lacks it after a restart, `?`
    /// failed, `.` is pending.
    fn outcomes(nodes: &str) -> Vec<NodeOutcome> {
        let outcome = |node: char| match node {
            'y' => NodeOutcome::Answered(Answer::Done),
            'n' | 'r' => MISSING.clone(),
            '?' => UNKNOWN.clone(),
            _ => PENDING.clone(),
        };
        nodes.chars().map(outcome).collect()
    }

    #[test]
    fn restart_and_minority_vote_together_are_not_a_loss() {
        for (nodes, expected) in [
            ("yrn", Some(Ownership::Unknown)),
            ("yyr", Some(Ownership::Ours)),
            (".rn", None),
            ("nrn", Some(Ownership::Gone)),
            ("yrr", Some(Ownership::Gone)),
            ("r", Some(Ownership::Gone)),
        ] {
            let verdict = after_renewal(&outcomes(nodes), |node| nodes.as_bytes()[node] == b'r');
            assert_eq!(verdict, expected, "{nodes}");
        }
    }

    #[test]
    fn handed_over_key_only_stands_in_for_an_unavailable_voter() {
        for (nodes, last, expected) in [
            ("yny", Origin::Vote, Some(Ownership::Ours)),
            ("yny", Origin::PromptHandOff, Some(Ownership::Gone)),
            ("y.y", Origin::PromptHandOff, None),
            ("y?y", Origin::PromptHandOff, Some(Ownership::Ours)),
            ("yry", Origin::PromptHandOff, Some(Ownership::Ours)),
            ("y?y", Origin::Late, Some(Ownership::Unknown)),
            ("yy.", Origin::Late, Some(Ownership::Ours)),
        ] {
            let origins = [Origin::Vote, Origin::Vote, last];
            let is_rejoining = |node: usize| nodes.as_bytes()[node] == b'r';
            assert_eq!(
                after_release(&outcomes(nodes), &origins, is_rejoining),
                expected,
                "{nodes}"
            );
        }
    }
}
