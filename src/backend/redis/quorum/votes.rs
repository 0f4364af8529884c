//! What the nodes say to the questions of one owner. Pure, but for where the answers come in.
//!
//! Invariants:
//!
//! 1. A grant counts only if it answers the last question to its node. Asking again offers the vote to the first in
//!    the queue.
//! 2. A vote counts from when its question was sent, and one that was handed over from the hand-over at the latest.

use std::{sync::Arc, time::Duration};

use super::ownership::Origin;
use crate::{
    backend::redis::driver::{Inbox, Reply, ReplyTo},
    runtime::clock::Moment,
    types::{
        majority::quorum,
        node::{Answer, NodeFailure},
        report::NodeOutcome,
    },
};

/// What is known of one node.
#[derive(Debug)]
pub(super) struct Vote {
    /// What came of the last question.
    pub(super) outcome: NodeOutcome,
    /// Which one that was; 0 if there was none.
    number: u32,
    /// Whether the node may keep the request that came with it.
    waits: bool,
    /// Something may be left there of what was asked before.
    may_be_left: bool,
    /// Whether we have its vote.
    counts: bool,
    /// Until when its vote counts, or would.
    until: Moment,
    /// How the key came to be there; `None` until the node is known to have had it.
    origin: Option<Origin>,
}

#[derive(Debug)]
pub(crate) struct Votes {
    /// How long a vote counts: the ttl without the drift.
    valid_for: Duration,
    nodes: Box<[Vote]>,
    /// Hand-overs after the grant are prompt until this time. [`Moment::NEVER`] before the grant.
    prompt_until: Moment,
    /// `None` while no answer is to come.
    inbox: Option<Arc<Inbox>>,
}

impl Votes {
    pub(super) fn new(nodes: usize, valid_for: Duration) -> Self {
        let not_asked = || Vote {
            outcome: NodeOutcome::Failed(NodeFailure::NotAsked),
            number: 0,
            waits: false,
            may_be_left: false,
            counts: false,
            until: Moment::default(),
            origin: None,
        };
        let nodes = (0..nodes).map(|_| not_asked()).collect();
        Self { valid_for, nodes, prompt_until: Moment::NEVER, inbox: None }
    }

    /// A node is asked now: which question it is, and where the answer goes. What it had granted does not count any
    /// more. `waits`: the node may keep the request.
    pub(super) fn send(
        &mut self,
        index: usize,
        now: Moment,
        waits: bool,
    ) -> Option<(u32, ReplyTo)> {
        let vote = self.nodes.get_mut(index)?;
        vote.number = vote.number.saturating_add(1);
        vote.may_be_left |= vote.leaves();
        vote.waits = waits;
        vote.origin = None;
        (vote.outcome, vote.counts) = (NodeOutcome::Pending, false);
        vote.until = now.plus(self.valid_for);
        let to = Arc::clone(self.inbox.get_or_insert_default());
        let reply_to = ReplyTo { round: vote.number.into(), index, to };
        Some((vote.number, reply_to))
    }

    /// Waits for the next answers. How long the slowest of them took. Cancel safe.
    pub(super) async fn next(&mut self, now: impl Fn() -> Moment) -> Duration {
        let replies = self.inbox.get_or_insert_default().wait().await;
        let now = now();
        replies.into_iter().map(|reply| self.note(reply, now)).max().unwrap_or_default()
    }

    /// Takes in what has come by now.
    pub(super) fn take(&mut self) {
        for reply in self.inbox.as_ref().map(|inbox| inbox.take()).unwrap_or_default() {
            self.note(reply, Moment::default());
        }
    }

    /// Takes in what has come by now, and keeps no room if no more is to come.
    pub(super) fn settle(&mut self) {
        self.take();
        let is_open = |outcome: &NodeOutcome| {
            matches!(outcome, NodeOutcome::Pending | NodeOutcome::Answered(Answer::Queued { .. }))
        };
        if !self.outcomes().any(is_open) {
            self.inbox = None;
        }
    }

    fn note(&mut self, reply: Reply, now: Moment) -> Duration {
        let Some(vote) = self.nodes.get_mut(reply.index) else { return Duration::ZERO };
        // The message that the lock was handed over may be read before the answer that the request is queued.
        if reply.round != u64::from(vote.number) || vote.outcome.is_done() {
            return Duration::ZERO;
        }
        let requested = vote.until.before(self.valid_for);
        let is_direct: bool = vote.outcome == NodeOutcome::Pending && reply.later.is_zero();
        vote.outcome = reply.outcome.into();
        if vote.outcome.is_done() {
            vote.origin.get_or_insert(origin(
                is_direct,
                requested.plus(reply.later),
                self.prompt_until,
            ));
        }
        if !vote.counts {
            vote.until = vote.until.plus(reply.later);
            vote.counts = vote.outcome.is_done();
        }
        if reply.later.is_zero() { now.since(requested) } else { Duration::ZERO }
    }

    /// Records that the lock was granted. Later hand-overs are prompt until `prompt_until`.
    pub(super) fn granted(&mut self, prompt_until: Moment) {
        self.prompt_until = prompt_until;
    }

    /// How the key came to be on each node, if it is there `now`.
    pub(super) fn origins(&self, now: Moment) -> Vec<Origin> {
        let unreported =
            |vote: &Vote| origin(vote.outcome == NodeOutcome::Pending, now, self.prompt_until);
        self.nodes.iter().map(|vote| vote.origin.unwrap_or_else(|| unreported(vote))).collect()
    }

    /// Whether a quorum still depends on requests that are in flight.
    pub(super) fn awaits_replies(&self) -> bool {
        self.outcomes().filter(|outcome| **outcome != NodeOutcome::Pending).count()
            < quorum(self.len())
    }

    /// What came of the last question to each node.
    pub(super) fn outcomes(&self) -> impl Iterator<Item = &NodeOutcome> + Clone {
        self.nodes.iter().map(|vote| &vote.outcome)
    }

    pub(super) fn valid_for(&self) -> Duration {
        self.valid_for
    }

    pub(super) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The nodes of which this is so.
    pub(super) fn indices(&self, is_so: impl Fn(&NodeOutcome) -> bool) -> Vec<usize> {
        let indices = self.outcomes().enumerate().filter(|(_, outcome)| is_so(outcome));
        indices.map(|(index, _)| index).collect()
    }

    /// Marks the nodes that did not answer as failed.
    pub(super) fn give_up(&mut self, failure: &NodeFailure) {
        for vote in self.nodes.iter_mut().filter(|vote| vote.outcome == NodeOutcome::Pending) {
            vote.outcome = NodeOutcome::Failed(failure.clone());
        }
    }

    /// Until when a quorum counts; the origin of time if there is none.
    pub(super) fn quorum_until(&self) -> Moment {
        let mut until: Vec<Moment> = self.nodes.iter().map(Vote::until).collect();
        until.sort_unstable_by(|a, b| b.cmp(a));
        until.get(quorum(until.len()).saturating_sub(1)).copied().unwrap_or_default()
    }

    /// Until when the vote of one node counts.
    pub(super) fn until(&self, index: usize) -> Moment {
        self.nodes.get(index).map_or(Moment::default(), Vote::until)
    }

    /// A node was asked to let our key live on: then our vote there counts `until`. `None`: it does not have the key.
    pub(super) fn renewed(&mut self, index: usize, until: Option<Moment>) {
        if let Some(vote) = self.nodes.get_mut(index) {
            vote.until = until.map_or(Moment::default(), |until| until.max(vote.until()));
            vote.counts = until.is_some();
            vote.origin = Some(Origin::Vote);
        }
    }

    /// Our key may be there from now on, or something else of ours.
    pub(super) fn may_be_left(&mut self, index: usize) {
        if let Some(vote) = self.nodes.get_mut(index) {
            vote.may_be_left = true;
        }
    }

    /// What a release begins with: pending for nodes that may have something of ours, and the known outcome for
    /// others.
    pub(super) fn open(&self) -> Vec<NodeOutcome> {
        let open = self.nodes.iter().map(|vote| {
            let is_open = vote.may_be_left || vote.leaves();
            if is_open { NodeOutcome::Pending } else { vote.outcome.clone() }
        });
        open.collect()
    }
}

/// The origin of a key that was set `at` this time, directly by a request or by a hand-over.
fn origin(is_direct: bool, at: Moment, prompt_until: Moment) -> Origin {
    if is_direct || prompt_until == Moment::NEVER {
        Origin::Vote
    } else if at <= prompt_until {
        Origin::PromptHandOver
    } else {
        Origin::Late
    }
}

impl Vote {
    /// Until when it counts; the origin of time if it does not.
    fn until(&self) -> Moment {
        if self.counts { self.until } else { Moment::default() }
    }

    /// Whether the node may have something of ours, or come to have it, after what came of the last question.
    ///
    /// Not after a refusal, unless it keeps the request, and not where the question was certainly never sent;
    /// everything else is told to release, the silent and the failing nodes above all.
    fn leaves(&self) -> bool {
        match &self.outcome {
            NodeOutcome::Pending
            | NodeOutcome::Answered(
                Answer::Done | Answer::Counted(_) | Answer::PassedOn | Answer::Queued { .. },
            ) => true,
            NodeOutcome::Answered(Answer::Missing | Answer::Taken { .. }) => self.waits,
            NodeOutcome::Failed(failure) => failure.may_have_run(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    fn votes() -> Votes {
        Votes::new(3, S(10))
    }

    fn at(seconds: u64) -> Moment {
        Moment::default().plus(S(seconds))
    }

    fn reply(round: u64, index: usize, answer: Answer, later: Duration) -> Reply {
        Reply { round, index, outcome: Ok(answer), later }
    }

    #[test]
    fn a_grant_counts_only_if_it_answers_the_last_question() {
        let mut votes = votes();
        votes.send(0, at(1), true).unwrap();
        votes.note(reply(1, 0, Answer::Done, Duration::ZERO), at(1));
        assert_eq!(votes.until(0), at(11));
        // He offers what he has.
        votes.send(0, at(2), true).unwrap();
        assert_eq!(votes.until(0), at(0));
        votes.note(reply(1, 0, Answer::Done, Duration::ZERO), at(2));
        assert_eq!(votes.until(0), at(0), "what he had is offered");
        votes.note(reply(2, 0, Answer::Done, Duration::ZERO), at(2));
        assert_eq!(votes.until(0), at(12));
    }

    #[test]
    fn what_was_handed_over_counts_later_and_stands_against_an_answer_that_it_will_be() {
        let mut votes = votes();
        votes.send(1, at(1), true).unwrap();
        votes.note(reply(1, 1, Answer::Done, S(3)), at(5));
        votes.note(reply(1, 1, Answer::Queued { remaining: None }, Duration::ZERO), at(5));
        assert_eq!(votes.until(1), at(14));
        assert!(votes.outcomes().nth(1).unwrap().is_done());
    }

    #[test]
    fn what_is_handed_over_after_a_renewal_counts_no_longer_than_that() {
        let mut votes = votes();
        votes.send(0, at(1), true).unwrap();
        votes.renewed(0, Some(at(16)));
        votes.note(reply(1, 0, Answer::Done, S(4)), at(6));
        assert_eq!(votes.until(0), at(16));
        votes.send(1, at(1), true).unwrap();
        votes.renewed(1, None);
        votes.note(reply(1, 1, Answer::Done, S(4)), at(6));
        assert!(votes.until(1) < at(6), "it is asked for anew");
    }

    #[test]
    fn the_validity_is_that_of_the_earliest_vote_of_the_best_quorum() {
        let mut votes = votes();
        for (index, requested) in [(0, 1), (1, 5), (2, 3)] {
            votes.send(index, at(requested), true).unwrap();
            votes.note(reply(1, index, Answer::Done, Duration::ZERO), at(requested));
        }
        assert_eq!(votes.quorum_until(), at(13));
    }

    #[test]
    fn only_certainty_spares_a_node_the_release() {
        let taken = Answer::Taken { remaining: None };
        let failed = |failure| NodeOutcome::Failed(failure);
        let timeout = failed(NodeFailure::Timeout { after: Duration::ZERO });
        // What came of a question that does not wait, and of one that does; and what is then told to release.
        for (outcome, expected) in [
            (NodeOutcome::Pending, [true, true]),
            (NodeOutcome::Answered(Answer::Done), [true, true]),
            (NodeOutcome::Answered(taken), [false, true]),
            (timeout, [true, true]),
            (failed(NodeFailure::Unresponsive), [false, false]),
        ] {
            let notification = [false, true].map(|waits| {
                let mut votes = votes();
                votes.send(0, at(1), waits).unwrap();
                votes.nodes[0].outcome = outcome.clone();
                votes.open()[0] == NodeOutcome::Pending
            });
            assert_eq!(notification, expected, "{outcome:?}");
        }
        // However it ended, an earlier question may have left something.
        let mut votes = votes();
        votes.send(0, at(1), true).unwrap();
        votes.note(reply(1, 0, Answer::Queued { remaining: None }, Duration::ZERO), at(1));
        votes.send(0, at(1), false).unwrap();
        votes.note(reply(2, 0, taken, Duration::ZERO), at(1));
        assert_eq!(votes.open()[0], NodeOutcome::Pending);
    }
}
