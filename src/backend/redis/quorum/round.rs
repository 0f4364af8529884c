//! Sends one operation to several nodes concurrently, and collects the outcomes.

use std::{sync::Arc, time::Duration};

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
        Self { outcomes: known.into(), inbox }
    }

    /// Starts a round without requests, to which nodes can be [added](Self::expect_from).
    pub(super) fn empty(nodes: usize) -> Self {
        let outcomes = vec![NodeOutcome::Failed(NodeFailure::NotAsked); nodes].into();
        Self { outcomes, inbox: Arc::default() }
    }

    /// Adds a node to the round, and returns the destination for its reply.
    pub(super) fn expect_from(&mut self, index: usize) -> ReplyTo {
        if let Some(outcome) = self.outcomes.get_mut(index) {
            *outcome = NodeOutcome::Pending;
        }
        ReplyTo::new(&self.inbox, 0, index)
    }

    /// Waits for the next replies, which the caller must pass to [`note`](Self::note). Cancel safe.
    pub(super) async fn receive(&self) -> Vec<Delivery> {
        self.inbox.wait(replies_needed(self.outcomes.iter())).await
    }

    /// Sets the outcome of each reply's node to the one that `record` returns.
    pub(super) fn note(
        &mut self,
        replies: &[Delivery],
        mut record: impl FnMut(&Reply) -> NodeOutcome,
    ) {
        for Delivery { reply, .. } in replies {
            if let Some(slot) = self.outcomes.get_mut(reply.node()) {
                *slot = record(reply);
            }
        }
    }

    /// Waits up to `limit` for `decide` to return a verdict. Cancel safe.
    ///
    /// Drivers have their own timeouts, but cannot enforce them if they are overloaded or their
    /// runtime is stalled.
    pub(crate) fn decided<V>(
        &mut self,
        limit: Duration,
        decide: impl Fn(&[NodeOutcome]) -> Option<V>,
    ) -> impl Future<Output = Option<V>> {
        self.decided_with(limit, as_reported, decide)
    }

    /// Like [`decided`](Self::decided), but passes each reply to `record`, which returns its outcome.
    pub(super) async fn decided_with<V>(
        &mut self,
        limit: Duration,
        record: impl FnMut(&Reply) -> NodeOutcome,
        decide: impl Fn(&[NodeOutcome]) -> Option<V>,
    ) -> Option<V> {
        if let Ok(verdict) = timeout(limit, self.verdict(record, &decide)).await {
            return verdict;
        }
        self.give_up(&NodeFailure::Timeout { after: limit });
        decide(&self.outcomes)
    }

    async fn verdict<V>(
        &mut self,
        mut record: impl FnMut(&Reply) -> NodeOutcome,
        decide: impl Fn(&[NodeOutcome]) -> Option<V>,
    ) -> Option<V> {
        loop {
            if let Some(verdict) = decide(&self.outcomes) {
                return Some(verdict);
            }
            if !self.outcomes.contains(&NodeOutcome::Pending) {
                return None;
            }
            let replies = self.receive().await;
            self.note(&replies, &mut record);
        }
    }

    /// Returns the outcomes received so far.
    pub(crate) fn outcomes(&mut self) -> &[NodeOutcome] {
        self.outcomes_with(as_reported)
    }

    /// Like [`outcomes`](Self::outcomes), but passes each new reply to `record`.
    pub(super) fn outcomes_with(
        &mut self,
        record: impl FnMut(&Reply) -> NodeOutcome,
    ) -> &[NodeOutcome] {
        let replies = self.inbox.take();
        self.note(&replies, record);
        &self.outcomes
    }

    /// Marks the nodes that have not replied as failed.
    fn give_up(&mut self, failure: &NodeFailure) {
        for outcome in &mut self.outcomes {
            if *outcome == NodeOutcome::Pending {
                *outcome = NodeOutcome::Failed(failure.clone());
            }
        }
    }
}

pub(super) fn as_reported(reply: &Reply) -> NodeOutcome {
    reply.outcome().clone().into()
}

/// Returns how many further replies must arrive before a decision is possible.
///
/// While all replies are successes, that is the rest of a quorum, and waking the caller for each of
/// them would be wasted work. After any other outcome, every reply matters.
pub(super) fn replies_needed<'a>(outcomes: impl Iterator<Item = &'a NodeOutcome>) -> usize {
    let mut nodes = 0_usize;
    let mut successes = 0_usize;
    for outcome in outcomes {
        nodes = nodes.saturating_add(1);
        if outcome.is_done() {
            successes = successes.saturating_add(1);
        } else if *outcome != NodeOutcome::Pending {
            return 1;
        }
    }
    quorum(nodes).saturating_sub(successes).max(1)
}
