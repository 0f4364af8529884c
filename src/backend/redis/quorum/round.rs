//! Sends one operation to several nodes concurrently, and collects the outcomes.

use std::{mem, sync::Arc, time::Duration};

use tokio::time::timeout;

use crate::{
    backend::redis::{
        driver::{Delivery, Inbox, ReplyTo},
        safety::Reply,
    },
    types::{NodeFailure, NodeOutcome, quorum},
};

/// The outcomes of one round so far, including any that arrive after the decision.
#[derive(Debug)]
pub(crate) struct Round {
    outcomes: Box<[NodeOutcome]>,
    /// The replies behind those outcomes, for a lease to record.
    replies: Vec<Delivery>,
    inbox: Arc<Inbox>,
}

impl Round {
    /// Starts a round by calling `send` for each node whose `known` outcome is
    /// [`NodeOutcome::Pending`]. The other outcomes are kept.
    pub(crate) fn start(known: Vec<NodeOutcome>, mut send: impl FnMut(ReplyTo)) -> Self {
        let inbox = Arc::default();
        for (index, outcome) in known.iter().enumerate() {
            if *outcome == NodeOutcome::Pending {
                send(ReplyTo::new(&inbox, 0, index));
            }
        }
        Self { outcomes: known.into(), replies: Vec::new(), inbox }
    }

    /// Adds a node to the round, and returns the destination for its reply.
    pub(super) fn expect_from(&mut self, index: usize) -> ReplyTo {
        if let Some(outcome) = self.outcomes.get_mut(index) {
            *outcome = NodeOutcome::Pending;
        }
        ReplyTo::new(&self.inbox, 0, index)
    }

    /// Waits for the next replies. Cancel safe.
    pub(crate) async fn next(&mut self) {
        let replies = self.inbox.wait(replies_needed(self.outcomes.iter())).await;
        self.note(replies);
    }

    /// Waits up to `limit` for `decide` to return a verdict. Cancel safe.
    ///
    /// Drivers have their own timeouts, but cannot enforce them if they are overloaded or their
    /// runtime is stalled.
    pub(crate) async fn decided<V>(
        &mut self,
        limit: Duration,
        decide: impl Fn(&[NodeOutcome]) -> Option<V>,
    ) -> Option<V> {
        if let Ok(verdict) = timeout(limit, self.verdict(&decide)).await {
            return verdict;
        }
        self.give_up(&NodeFailure::Timeout { after: limit });
        decide(&self.outcomes)
    }

    async fn verdict<V>(&mut self, decide: impl Fn(&[NodeOutcome]) -> Option<V>) -> Option<V> {
        loop {
            if let Some(verdict) = decide(&self.outcomes) {
                return Some(verdict);
            }
            if !self.outcomes.contains(&NodeOutcome::Pending) {
                return None;
            }
            self.next().await;
        }
    }

    /// Returns the outcomes received so far.
    pub(crate) fn outcomes(&mut self) -> &[NodeOutcome] {
        let replies = self.inbox.take();
        self.note(replies);
        &self.outcomes
    }

    /// Removes and returns the replies that [`outcomes`](Self::outcomes) has reflected so far.
    pub(super) fn take_replies(&mut self) -> impl Iterator<Item = Reply> + use<> {
        mem::take(&mut self.replies).into_iter().map(|delivery| delivery.reply)
    }

    /// Consumes the replies so far, and replaces the outcome of each with the one that `judge` returns.
    pub(super) fn revise(&mut self, judge: impl Fn(&Reply) -> NodeOutcome) -> &[NodeOutcome] {
        let replies = self.inbox.take();
        self.note(replies);
        for reply in self.take_replies() {
            if let Some(slot) = self.outcomes.get_mut(reply.node()) {
                *slot = judge(&reply);
            }
        }
        &self.outcomes
    }

    fn note(&mut self, replies: Vec<Delivery>) {
        for Delivery { reply, .. } in &replies {
            if let Some(slot) = self.outcomes.get_mut(reply.node()) {
                *slot = reply.outcome().clone().into();
            }
        }

        if self.replies.is_empty() {
            // This saves an allocation for each release.
            self.replies = replies;
        } else {
            self.replies.extend(replies);
        }
    }

    fn give_up(&mut self, failure: &NodeFailure) {
        let pending = self.outcomes.iter_mut().filter(|o| **o == NodeOutcome::Pending);
        pending.for_each(|outcome| *outcome = NodeOutcome::Failed(failure.clone()));
    }
}

/// How many further successes must arrive before a decision is possible. Waking the caller for each
/// of them would be wasted work. After any other outcome, every reply matters.
pub(super) fn replies_needed<'a>(outcomes: impl Iterator<Item = &'a NodeOutcome> + Clone) -> usize {
    if outcomes.clone().any(|outcome| !outcome.is_done() && *outcome != NodeOutcome::Pending) {
        return 1;
    }
    let done = outcomes.clone().filter(|outcome| outcome.is_done()).count();
    quorum(outcomes.count()).saturating_sub(done).max(1)
}
