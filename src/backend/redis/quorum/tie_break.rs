//! Breaks a tie between attempts that do not wait for another holder.
//!
//! Callers that start together can split the votes, so that none of them has a quorum although the
//! lock is free. The oldest of them therefore keeps its votes, and requests those that the others
//! release when they fail.
//!
//! A refusal shows whether the key's owner started later than the caller. The caller stops at an
//! earlier owner, at a rival with a quorum, or at the node timeout, so a held lock costs no extra
//! round trip.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{claim::Claim, decision::decide};
use crate::{
    backend::redis::safety::{
        IfHeld,
        tally::{Decision, Tally, quorum},
    },
    runtime::Backoff,
    types::{Answer, LockParams, NodeOutcome},
};

/// The backoff between the rounds of a tie-break.
const TIE_BREAK: Backoff =
    Backoff { first: Duration::from_millis(2), cap: Duration::from_millis(20) };

/// Repeats the refused requests until `end`. Returns whether a quorum granted the lock.
pub(super) async fn break_tie(claim: &mut Claim, params: &LockParams, end: Instant) -> bool {
    let left = || end.saturating_duration_since(Instant::now());
    let mut round = 0_u32;
    // For each node, the rival that last had its key. A rival is a caller that started later.
    // This is kept across rounds, because a single round may not show that a rival has a quorum.
    let mut rivals = vec![None; claim.votes.len()];
    loop {
        note_rivals(&mut rivals, claim.votes.outcomes());
        // Stop if an earlier caller has a key, a rival has a quorum, or too few nodes are available.
        if !may_win_tie(claim.votes.outcomes(), &rivals) {
            break;
        }

        if round > 0 {
            sleep(TIE_BREAK.random_delay(round, &claim.quorum().random).min(left())).await;
        }
        if left().is_zero() {
            break;
        }

        tracing::debug!(lock = claim.key().as_str(), round, "retrying to break a tie");
        let held_by_rivals = claim.votes.indices(|outcome| rival(outcome).is_some());
        claim.send(held_by_rivals, params, IfHeld::Refuse, None);
        if decide(claim, left()).await == Decision::Granted {
            return true;
        }
        round = round.saturating_add(1);
    }
    false
}

fn rival(outcome: &NodeOutcome) -> Option<u64> {
    let NodeOutcome::Answered(Answer::Overtaken { rival, .. }) = outcome else { return None };
    Some(*rival)
}

/// Keeps each node's latest rival. A round can end at its first refusal, and a repeated request
/// replaces that refusal, so the outcomes alone may never show a rival's quorum.
fn note_rivals<'a>(rivals: &mut [Option<u64>], outcomes: impl Iterator<Item = &'a NodeOutcome>) {
    for (latest, outcome) in rivals.iter_mut().zip(outcomes) {
        *latest = rival(outcome).or(*latest);
    }
}

/// Whether only later callers have refused this owner, none of them is known to have a quorum, and
/// enough nodes are available for one.
fn may_win_tie<'a>(
    outcomes: impl Iterator<Item = &'a NodeOutcome> + Clone,
    rivals: &[Option<u64>],
) -> bool {
    let fleet_size = outcomes.clone().count();
    for rival in rivals.iter().flatten() {
        let keys_of_rival = rivals.iter().filter(|other| **other == Some(*rival)).count();
        if keys_of_rival >= quorum(fleet_size) {
            return false;
        }
    }

    // A node replies `Overtaken` if its key's owner is known to have started later, and `Taken` otherwise.
    let has_earlier_owner = outcomes
        .clone()
        .any(|outcome| matches!(outcome, NodeOutcome::Answered(Answer::Taken { .. })));
    if has_earlier_owner {
        return false;
    }

    Tally::of(outcomes).waiter_decision() != Some(Decision::NoQuorum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeFailure;

    #[test]
    fn only_the_oldest_caller_of_a_split_vote_keeps_its_votes() {
        // `y` granted, `e` has an earlier owner, a digit is a later owner, `?` failed, `.` is pending.
        let outcome = |node: char| match node {
            'y' => NodeOutcome::Answered(Answer::Done),
            'e' => NodeOutcome::Answered(Answer::Taken { remaining: None }),
            '?' => NodeOutcome::Failed(NodeFailure::Unresponsive),
            '.' => NodeOutcome::Pending,
            rival => {
                NodeOutcome::Answered(Answer::Overtaken { remaining: None, rival: rival.into() })
            }
        };
        // Spaces separate the rounds.
        let may_win = |rounds: &str| {
            let mut rivals = [None; 5];
            rounds.split(' ').all(|nodes| {
                let outcomes: Vec<_> = nodes.chars().map(outcome).collect();
                note_rivals(&mut rivals, outcomes.iter());
                may_win_tie(outcomes.iter(), &rivals)
            })
        };
        for nodes in ["y12", "y1?", "123", "12.", "y1122", "1.? .2?", "1.? 2.? .1?"] {
            assert!(may_win(nodes), "{nodes}");
        }
        for nodes in ["1", "y11", "ye1", "1??", "111..", "1.? .1?", "1.? y1?"] {
            assert!(!may_win(nodes), "{nodes}");
        }
    }
}
