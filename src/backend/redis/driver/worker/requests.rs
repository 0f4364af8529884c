//! The votes of a lane, and what the node's admission has to do with them.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use tokio::time::{Instant, timeout_at};

use super::{PATIENCE, Worker};
use crate::{
    backend::{
        redis::{
            driver::{admission::Step, connection::Connection, in_flight::Vote},
            protocol::{HandedOver, Link, Node},
        },
        status::NodeState,
    },
    runtime::{clock::due_after, future_set::Awaited},
    types::{
        node::{Answer, NodeFailure, Outcome},
        owner_id::OwnerId,
    },
};

/// How many questions may be open whether the node is still the master. With one, a vote that came just after it would
/// wait for two answers.
const MOST_QUESTIONS: usize = 2;

/// A yes that waits to be confirmed.
pub(super) struct Yes {
    /// Then it is told that there was no answer `after` its time.
    deadline: Instant,
    after: Duration,
    tell: Box<dyn FnOnce(Result<(), NodeFailure>) + Send>,
}

impl<N: Node> Worker<N> {
    pub(super) fn vote(&mut self, mut vote: Vote) {
        let is_renewal: bool = vote.permit.is_renewal();
        let state: NodeState = match self.connection {
            _ if self.ending.is_some() => NodeState::ShutDown,
            Connection::Open { .. } if is_renewal => self.candidacy.standing().clone(),
            Connection::Open { .. } | Connection::Trying { .. } => self.state(),
        };
        let catches_up = || NodeState::CatchingUp.why_not(vote.operation.is_grant());
        let catches_up = || (!is_renewal && !self.ledger.caught_up()).then(catches_up).flatten();
        let why_not = state.why_not(vote.operation.is_grant()).or_else(catches_up);
        let is_opening = self.ending.is_none() && self.is_opening();
        if let Some(why_not) = why_not.clone().filter(|_| !is_opening) {
            return vote.answer(Err(why_not));
        }
        if Instant::now() >= vote.deadline {
            // The asker has given up, maybe long ago: the process may have stood still.
            let after = vote.timeout;
            return vote.answer(Err(NodeFailure::Timeout { after }));
        }
        let Connection::Open { link, .. } = &self.connection else {
            return self.held_back.push(vote);
        };
        let is_doubtful = |owner| self.doubtful.contains(&owner);
        if vote.operation.is_grant() && vote.operation.owner().is_some_and(is_doubtful) {
            let cause = NodeFailure::IN_DOUBT.to_owned();
            return vote.answer(Err(NodeFailure::Unreachable { cause }));
        }
        if why_not.is_none() && self.candidacy.allows(&vote.operation, link, PATIENCE) {
            let ballot = self.candidacy.ballot().filter(|_| vote.operation.is_grant());
            vote.ballot = ballot.map(Arc::clone);
            self.send_vote(vote);
        } else if self.candidacy.is_changing() {
            self.held_back.push(vote);
        } else {
            vote.answer(Err(NodeFailure::NotAdmitted { why: state.to_string() }));
        }
    }

    pub(super) fn vote_answered(&mut self, vote: Vote, mut outcome: Outcome) {
        if let Connection::Open { link, .. } = &self.connection {
            let forgot_scripts = outcome == Err(NodeFailure::NoScript);
            if forgot_scripts {
                self.candidacy.forgot_scripts(link, PATIENCE);
            }
            if let Some(ballot) = &vote.ballot {
                if matches!(outcome, Err(NodeFailure::NotAdmitted { .. })) {
                    self.candidacy.not_admitted(link, PATIENCE, ballot);
                    // The node executed nothing. Another client may have admitted it again, so ask once more.
                    if !self.is_over(&vote) {
                        return self.vote(vote);
                    }
                } else if matches!(outcome, Err(NodeFailure::Rejected { .. })) {
                    self.candidacy.look(link, PATIENCE);
                }
            }
            if forgot_scripts && !self.is_over(&vote) {
                return self.vote(vote);
            }
        }
        let is_lost = matches!(outcome, Err(NodeFailure::Disconnected { .. }));
        if is_lost
            && vote.waits().is_none()
            && self.ending.is_none()
            && self.is_opening()
            && !self.is_over(&vote)
        {
            return self.vote(Vote { may_have_run: true, ..vote });
        }
        if let Err(NodeFailure::Timeout { after }) = &mut outcome {
            // The timeout that the caller set, and not what was left of it at the last sending.
            *after = vote.timeout;
            if vote.timeout >= self.common.silence {
                self.suspect();
            } else {
                self.probe_quietly();
            }
        }
        if let Some((owner, number)) = vote.waits() {
            self.queued.replied(owner, number, &outcome);
        }
        self.count(vote, outcome);
        self.show_state();
    }

    fn count(&mut self, vote: Vote, outcome: Outcome) {
        if matches!(outcome, Ok(Answer::Done | Answer::Counted(_))) {
            let (deadline, after) = (vote.deadline, vote.timeout);
            self.tell_once_confirmed(deadline, after, |counts| vote.answer(counts.and(outcome)));
        } else {
            vote.answer(outcome);
        }
    }

    /// Tells an owner that the node has handed a lock over to it.
    pub(super) fn handed_over(&mut self, lock: HandedOver) {
        let to_tell = self.queued.handed_over(lock, self.candidacy.now(), self.common.drift);
        if let Some(to_tell) = to_tell {
            self.tell_once_confirmed(due_after(PATIENCE), PATIENCE, |counts| to_tell.tell(counts));
        }
    }

    /// Tells somebody of a yes. Where another server can become the master, it counts only once this one is known to be
    /// the master still.
    fn tell_once_confirmed(
        &mut self,
        deadline: Instant,
        after: Duration,
        tell: impl FnOnce(Result<(), NodeFailure>) + Send + 'static,
    ) {
        if self.unconfirmed.is_none() {
            let Connection::Open { link, .. } = &self.connection else { return tell(Ok(())) };
            let Some(confirmed) = link.confirmed() else { return tell(Ok(())) };
            self.unconfirmed = Some((confirmed, Vec::new()));
        }
        if let Some((_, all)) = &mut self.unconfirmed {
            all.push(Yes { deadline, after, tell: Box::new(tell) });
        }
    }

    /// Asks whether the node is still the master, for all that came together. Each is told at its deadline at the latest.
    pub(super) fn confirm(&mut self) {
        if self.confirming.len() >= MOST_QUESTIONS {
            return;
        }
        let Some((mut confirmed, mut all)) = self.unconfirmed.take() else { return };
        all.sort_by_key(|yes| Reverse(yes.deadline));
        self.confirming.push(async move {
            while let Some(Yes { deadline, after, tell }) = all.pop() {
                let Ok(confirmed) = timeout_at(deadline, &mut confirmed).await else {
                    tell(Err(NodeFailure::Timeout { after }));
                    continue;
                };
                tell(confirmed.clone());
                all.drain(..).for_each(|yes| (yes.tell)(confirmed.clone()));
            }
        });
    }

    /// Whether its owner has released since, or has asked again for the lock that it waits for. If the vote was sent
    /// again, it would run after that: it would take the lock again, or offer it to the next waiter.
    pub(super) fn is_over(&self, vote: &Vote) -> bool {
        let is_owed = |owner| self.ledger.get(owner).is_some();
        let asks_again = |(owner, _)| {
            let is_of = |held_back: &Vote| held_back.operation.owner() == Some(owner);
            self.calls.asks(owner) || self.held_back.iter().any(is_of)
        };
        vote.disowned
            || vote.operation.owner().is_some_and(is_owed)
            || vote.waits().is_some_and(asks_again)
    }

    /// Looks at the node, if it is there.
    pub(super) fn look(&mut self) {
        if let Connection::Open { link, .. } = &self.connection {
            self.candidacy.look(link, PATIENCE);
        }
    }

    /// The next step on the way to the node's vote.
    pub(super) fn proceed(&mut self, step: Step) {
        let Connection::Open { link, .. } = &self.connection else { return };
        match step {
            Step::Looked(Err(NodeFailure::Timeout { .. }))
            | Step::Marked(Err(NodeFailure::Timeout { .. })) => {
                return self.retire_link();
            }
            Step::Looked(Err(NodeFailure::Disconnected { cause }))
            | Step::Marked(Err(NodeFailure::Disconnected { cause })) => {
                return self.lose_link(&cause);
            }
            Step::Looked(Err(failure)) => self.candidacy.rejected("looked at", &failure),
            Step::Marked(Err(failure)) => self.candidacy.rejected("written to", &failure),
            Step::Looked(Ok(facts)) => {
                self.failures = 0;
                self.retired = Awaited::default();
                let loaded_scripts = self.candidacy.looked(facts);
                self.candidacy.proceed(link, PATIENCE);
                if loaded_scripts {
                    self.ledger.send_again();
                    self.send_releases();
                }
            }
            // A look that was due meanwhile has not been begun.
            Step::Kept if self.candidacy.look_again_at().is_some() => {}
            Step::News => self.candidacy.heard_news(link, PATIENCE),
            Step::Marked(Ok(true)) => {
                self.candidacy.marked();
                self.candidacy.proceed(link, PATIENCE);
            }
            // If it was not written, somebody else was faster.
            Step::Kept | Step::Marked(Ok(false)) => self.candidacy.look(link, PATIENCE),
        }
        self.warn_of_replicas();
        self.show_state();
        let is_settled =
            self.candidacy.ballot().is_some() || *self.candidacy.standing() != NodeState::Voting;
        if is_settled {
            for vote in std::mem::take(&mut self.held_back) {
                self.vote(vote);
            }
        }
    }

    /// Says once that a node has replicas. They do no harm until somebody promotes one.
    fn warn_of_replicas(&mut self) {
        if self.candidacy.may_be_replaced() && !self.warned_of_replicas {
            self.warned_of_replicas = true;
            tracing::warn!(
                node = %self.node.name(),
                replicas = self.candidacy.replicas(),
                "has replicas: one that is promoted lacks the last locks"
            );
        }
    }

    /// When the first vote that is held back has to be answered, or the first yes that waits for its question.
    pub(super) fn held_back_until(&self) -> Option<Instant> {
        let unconfirmed = self.unconfirmed.iter().flat_map(|(_, all)| all).map(|yes| yes.deadline);
        self.held_back.iter().map(|vote| vote.deadline).chain(unconfirmed).min()
    }

    /// Answers the votes that have been held back for as long as they may be.
    pub(super) fn end_held_back(&mut self) {
        let now = Instant::now();
        if let Some((_, all)) = &mut self.unconfirmed {
            let (over, rest) =
                std::mem::take(all).into_iter().partition::<Vec<_>, _>(|yes| yes.deadline <= now);
            *all = rest;
            for Yes { after, tell, .. } in over {
                tell(Err(NodeFailure::Timeout { after }));
            }
        }
        let held_back = std::mem::take(&mut self.held_back).into_iter();
        let (over, rest) = held_back.partition::<Vec<_>, _>(|vote| vote.deadline <= now);
        self.held_back = rest;
        // The vote waited for a look at the node or for its marker, which is a silence like any other.
        if over.iter().any(|vote| vote.timeout >= self.common.silence) {
            self.suspect();
        }
        for vote in over {
            let after = vote.timeout;
            vote.answer(Err(NodeFailure::Timeout { after }));
        }
    }

    pub(super) fn answer_held_back(&mut self, failure: &NodeFailure) {
        for vote in std::mem::take(&mut self.held_back) {
            vote.answer(Err(failure.clone()));
        }
    }

    /// Answers the votes that are held back of an owner that has released.
    pub(super) fn forget_held_back(&mut self, owner: OwnerId) {
        let held_back = std::mem::take(&mut self.held_back).into_iter();
        let is_of = |vote: &Vote| vote.operation.owner() == Some(owner);
        let (of_owner, rest) = held_back.partition::<Vec<_>, _>(is_of);
        self.held_back = rest;
        for vote in of_owner {
            vote.answer(Err(NodeFailure::NoScript));
        }
    }
}
