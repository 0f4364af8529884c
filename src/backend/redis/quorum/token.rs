//! The second half of a fenced attempt: a quorum of nodes has to vouch for one number.
//!
//! What is decided here is in [`fence`]; this sends what it asks for, and collects the answers.

use tokio::time::timeout;

use super::{claim::Claim, round::Round, votes::Votes};
use crate::{
    backend::redis::{driver::ReplyTo, protocol::fencing},
    runtime::clock::Moment,
    types::{
        fencing_token::FencingToken,
        node::{Answer, NodeFailure},
        options::LockParams,
        report::NodeOutcome,
    },
};

/// Has a quorum of nodes vouch for the largest number that was granted, within a node timeout.
///
/// In the usual case they all granted the same, and nothing more is sent. `None` if too few vouch.
/// Grants that come in meanwhile are asked to vouch as well. Cancel safe: the claim is taken back by its
/// owner.
pub(super) async fn confirm(
    claim: &mut Claim,
    params: &LockParams,
) -> Option<(FencingToken, bool)> {
    let granted = numbers(claim.votes.outcomes());
    let token = fencing::token(&granted)?;
    if fencing::is_confirmed(&granted, token) {
        return Some((token, false));
    }
    let (votes, raise) = claim.raise_to(token, params);
    let raised = timeout(params.node_timeout, raise_by_quorum(votes, token, raise)).await;
    raised.is_ok_and(|is_confirmed| is_confirmed).then_some((token, true))
}

/// Has the nodes that granted less raise their counters to the token, by `raise`. Whether a quorum vouches.
async fn raise_by_quorum(votes: &mut Votes, token: FencingToken, raise: impl Fn(ReplyTo)) -> bool {
    let not_asked = NodeOutcome::Failed(NodeFailure::NotAsked);
    let mut raising = Round::start(vec![not_asked.clone(); votes.len()], |_| ());
    loop {
        // Both are read once in a turn. What comes in the middle of it, as the answer to a raise can before
        // the next line runs, is there in the next.
        let raised = raising.outcomes();
        let node_tokens = node_tokens(&numbers(votes.outcomes()), raised, token);
        if fencing::is_confirmed(&node_tokens, token) {
            return true;
        }
        let more_granted = votes.outcomes().any(|outcome| *outcome == NodeOutcome::Pending);
        let mut more_raised = raised.contains(&NodeOutcome::Pending);
        let mut below = fencing::to_raise(&node_tokens, token);
        below.retain(|index| raised.get(*index) == Some(&not_asked));
        for index in below {
            raise(raising.expect_from(index));
            more_raised = true;
        }
        if !more_granted && !more_raised {
            return false;
        }
        tokio::select! {
            biased;
            () = raising.next(), if more_raised => {}
            _ = votes.next(Moment::default), if more_granted => {}
        }
    }
}

/// What each node granted.
fn numbers<'a>(outcomes: impl IntoIterator<Item = &'a NodeOutcome>) -> Vec<Option<FencingToken>> {
    let number = |outcome: &NodeOutcome| match outcome {
        NodeOutcome::Answered(Answer::Counted(number)) => Some(*number),
        NodeOutcome::Answered(
            Answer::Done
            | Answer::PassedOn
            | Answer::Missing
            | Answer::Taken { .. }
            | Answer::Queued { .. },
        )
        | NodeOutcome::Failed(_)
        | NodeOutcome::Pending => None,
    };
    outcomes.into_iter().map(number).collect()
}

/// For which number each node vouches: for what it granted, and once it has raised it, for the token.
fn node_tokens(
    granted: &[Option<FencingToken>],
    raised: &[NodeOutcome],
    token: FencingToken,
) -> Vec<Option<FencingToken>> {
    let of_node = |(granted, raised): (&Option<FencingToken>, &NodeOutcome)| {
        if *raised == NodeOutcome::Answered(Answer::Done) { Some(token) } else { *granted }
    };
    granted.iter().zip(raised).map(of_node).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;

    /// What comes of it where these nodes granted these numbers (0 did not answer yet) and answer a raise at
    /// once.
    #[track_caller]
    fn check(granted: &[u64], raised: Answer, expected: Option<bool>) {
        let mut votes = Votes::new(granted.len(), Duration::from_secs(1));
        for (index, number) in granted.iter().enumerate() {
            let (_, reply_to) = votes.send(index, Moment::default(), false).unwrap();
            if *number > 0 {
                reply_to.send(Ok(Answer::Counted(FencingToken::new(*number))));
            }
        }
        votes.take();
        let token = FencingToken::new(granted.iter().copied().max().unwrap());
        let raise = |reply_to: ReplyTo| reply_to.send(Ok(raised));
        let node_tokens = raise_by_quorum(&mut votes, token, raise).now_or_never();
        assert_eq!(node_tokens, expected, "{granted:?}, {raised:?}");
    }

    #[test]
    fn an_answer_that_comes_at_once_counts() {
        check(&[7, 3, 7], Answer::Done, Some(true));
        check(&[7, 3, 3], Answer::Done, Some(true));
        check(&[7, 3, 0], Answer::Done, Some(true));
        check(&[7, 3, 3], Answer::Missing, Some(false));
        check(&[7, 3, 0], Answer::Missing, None);
    }
}
