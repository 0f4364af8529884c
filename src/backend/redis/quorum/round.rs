//! One operation on several nodes at once, and their outcomes as they come in.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use crate::{
    backend::redis::driver::{Inbox, Reply, ReplyTo},
    types::{node::NodeFailure, report::NodeOutcome},
};

/// The outcomes of one round so far. Those that come in after the decision are taken as well.
#[derive(Debug)]
pub(crate) struct Round {
    outcomes: Box<[NodeOutcome]>,
    inbox: Arc<Inbox>,
}

impl Round {
    /// Starts a round. What is known beforehand stands; `send` is called for each node of which the
    /// outcome is [`NodeOutcome::Pending`], with where it goes.
    pub(crate) fn start(known: Vec<NodeOutcome>, mut send: impl FnMut(ReplyTo)) -> Self {
        let inbox = Arc::default();
        for (index, outcome) in known.iter().enumerate() {
            if *outcome == NodeOutcome::Pending {
                send(ReplyTo { round: 0, index, to: Arc::clone(&inbox) });
            }
        }
        Self { outcomes: known.into(), inbox }
    }

    /// One more node is asked: where its outcome goes.
    pub(super) fn expect_from(&mut self, index: usize) -> ReplyTo {
        if let Some(outcome) = self.outcomes.get_mut(index) {
            *outcome = NodeOutcome::Pending;
        }
        ReplyTo { round: 0, index, to: Arc::clone(&self.inbox) }
    }

    /// Waits for the next answers. Cancel safe.
    pub(super) async fn next(&mut self) {
        let replies = self.inbox.wait().await;
        self.note(replies);
    }

    /// Waits until `decide` gives a verdict, at most for `limit`; `None` if there is none. Cancel safe.
    ///
    /// The lanes answer in time by themselves. The limit is for those that cannot: too busy, or on a
    /// runtime that nobody drives.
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

    /// The outcomes by now.
    pub(crate) fn outcomes(&mut self) -> &[NodeOutcome] {
        let replies = self.inbox.take();
        self.note(replies);
        &self.outcomes
    }

    fn note(&mut self, replies: Vec<Reply>) {
        for reply in replies {
            if let Some(slot) = self.outcomes.get_mut(reply.index) {
                *slot = reply.outcome.into();
            }
        }
    }

    fn give_up(&mut self, failure: &NodeFailure) {
        let pending = self.outcomes.iter_mut().filter(|o| **o == NodeOutcome::Pending);
        pending.for_each(|outcome| *outcome = NodeOutcome::Failed(failure.clone()));
    }
}
