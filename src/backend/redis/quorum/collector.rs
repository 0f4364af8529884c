//! Collects the replies to one owner's requests for votes, and tracks the nodes that need a release.

use std::{sync::Arc, time::Duration};

use super::{ownership::Origin, round::replies_needed};
use crate::{
    backend::redis::{
        driver::{Delivery, Inbox, ReplyTo},
        safety::{LeaseState, Request, tally::PerNode},
    },
    runtime::Moment,
    types::{Answer, NodeOutcome},
};

/// What the owner's requests may have left on one node.
#[derive(Clone, Debug, Default)]
struct Footprint {
    /// Whether the node may queue the latest request.
    waits: bool,
    /// Whether that request was refused because the owner [is in doubt](Delivery::is_in_doubt).
    is_in_doubt: bool,
    /// Whether an earlier request may have left a key or queue entry.
    needs_release: bool,
    /// The number of renewals and repairs that have run or may still run.
    renewals: u32,
    /// The origin of the key on this node; `None` until a grant or renewal reply arrives.
    origin: Option<Origin>,
}

#[derive(Debug)]
pub(crate) struct VoteCollector {
    pub(super) lease: LeaseState,
    nodes: PerNode<Footprint>,
    /// The deadline for [`Origin::PromptHandOff`]. [`Moment::NEVER`] until the lock is granted.
    prompt_until: Moment,
    /// `None` while no replies are expected.
    inbox: Option<Arc<Inbox>>,
}

impl VoteCollector {
    pub(super) fn new(lease: LeaseState) -> Self {
        let nodes = lease.votes().outcomes().map(|_| Footprint::default()).collect();
        Self { lease, nodes, prompt_until: Moment::NEVER, inbox: None }
    }

    /// Lets the lease `create` a request for a node's vote. Returns it with its reply destination.
    pub(super) fn request(
        &mut self,
        index: usize,
        create: impl FnOnce(&mut LeaseState) -> Option<Request>,
    ) -> Option<(Request, ReplyTo)> {
        let node = self.nodes.get_mut(index)?;
        node.needs_release |= node.may_leave_state(self.lease.votes().outcomes().nth(index)?);

        let request = create(&mut self.lease)?;
        node.waits = request.operation().waiter().is_some();
        node.is_in_doubt = false;
        node.origin = None;

        let reply_to = ReplyTo::new(self.inbox.get_or_insert_default(), 0, index);
        Some((request, reply_to))
    }

    /// Waits for the next replies, records them, and returns their highest latency. Cancel safe.
    pub(crate) async fn next(&mut self, read_clock: impl Fn() -> Moment) -> Duration {
        let wanted = replies_needed(self.outcomes());
        let replies = self.inbox.get_or_insert_default().wait(wanted).await;

        let now = read_clock();
        let mut highest_latency = Duration::ZERO;
        for delivery in &replies {
            let latency = self.note(delivery, now);
            highest_latency = highest_latency.max(latency);
        }
        highest_latency
    }

    /// Processes the replies received so far.
    pub(super) fn process_replies(&mut self) {
        let Some(inbox) = &self.inbox else { return };
        for delivery in &inbox.take() {
            self.note(delivery, Moment::default());
        }
    }

    /// Processes the replies received so far, and frees the inbox if no more are expected.
    pub(super) fn settle(&mut self) {
        self.process_replies();
        let is_open = |outcome: &NodeOutcome| {
            matches!(outcome, NodeOutcome::Pending | NodeOutcome::Answered(Answer::Queued { .. }))
        };
        if !self.outcomes().any(is_open) {
            self.inbox = None;
        }
    }

    /// Passes a reply to the lease. Returns its latency, or zero if it is stale or has waited in a queue.
    fn note(&mut self, delivery: &Delivery, now: Moment) -> Duration {
        let reply = &delivery.reply;
        // Read this first, because recording the reply replaces the outcome.
        let was_pending = self.outcomes().nth(reply.node()) == Some(&NodeOutcome::Pending);
        let Some(node) = self.nodes.get_mut(reply.node()) else { return Duration::ZERO };

        let is_current = self.lease.record_vote(reply);
        if !is_current {
            return Duration::ZERO;
        }
        node.is_in_doubt = delivery.is_in_doubt;

        // A grant shows how the key got onto the node, unless a renewal has already confirmed it.
        let has_waited = !reply.later().is_zero();
        if let Ok(Answer::Done | Answer::Counted(_)) = reply.outcome() {
            let is_direct = was_pending && !has_waited;
            let set_at = reply.sent().plus(reply.later());
            node.origin.get_or_insert(origin(is_direct, set_at, self.prompt_until));
        }

        if has_waited { Duration::ZERO } else { now.since(reply.sent()) }
    }

    /// Sets the time after which a hand-off counts as late.
    pub(super) fn count_as_late_after(&mut self, prompt_until: Moment) {
        self.prompt_until = prompt_until;
    }

    /// Returns the key's origin on each node. If a node has not reported a grant or renewal, its
    /// key is assumed to have been set at `now`.
    pub(super) fn origins(&self, now: Moment) -> PerNode<Origin> {
        let origins = self.nodes.iter().zip(self.outcomes()).map(|(node, outcome)| {
            let is_direct = *outcome == NodeOutcome::Pending;
            node.origin.unwrap_or_else(|| origin(is_direct, now, self.prompt_until))
        });
        origins.collect()
    }

    /// Returns the outcome of the latest request to each node.
    pub(crate) fn outcomes(&self) -> impl Iterator<Item = &NodeOutcome> + Clone {
        self.lease.votes().outcomes()
    }

    /// Whether a node refuses this owner because of a request on a lost connection.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.nodes.iter().any(|node| node.is_in_doubt)
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the indices of the nodes whose outcome matches.
    pub(super) fn indices(&self, predicate: impl Fn(&NodeOutcome) -> bool) -> Vec<usize> {
        let indices = self.outcomes().enumerate().filter(|(_, outcome)| predicate(outcome));
        indices.map(|(index, _)| index).collect()
    }

    /// Records a renewal or repair, which can leave a key on the node.
    pub(super) fn renewal_requested(&mut self, index: usize) {
        if let Some(node) = self.nodes.get_mut(index) {
            node.renewals = node.renewals.saturating_add(1);
        }
    }

    /// Records that the node has answered one of them.
    pub(super) fn renewal_answered(&mut self, index: usize) {
        if let Some(node) = self.nodes.get_mut(index) {
            node.origin = Some(Origin::Vote);
        }
    }

    /// Records that one of them will never run, so that a node that is down needs no release.
    pub(super) fn renewal_not_sent(&mut self, index: usize) {
        if let Some(node) = self.nodes.get_mut(index) {
            node.renewals = node.renewals.saturating_sub(1);
        }
    }

    /// Returns the initial outcomes of a release round: pending for nodes that need a release, and
    /// the known outcome for the others.
    pub(super) fn open(&self) -> Vec<NodeOutcome> {
        let open = self.nodes.iter().zip(self.outcomes()).map(|(node, outcome)| {
            let is_open = node.needs_release || node.renewals > 0 || node.may_leave_state(outcome);
            if is_open { NodeOutcome::Pending } else { outcome.clone() }
        });
        open.collect()
    }
}

/// Classifies a key that was set at time `at`, either directly by a request or by a hand-off.
fn origin(is_direct: bool, at: Moment, prompt_until: Moment) -> Origin {
    if is_direct || prompt_until == Moment::NEVER {
        Origin::Vote
    } else if at <= prompt_until {
        Origin::PromptHandOff
    } else {
        Origin::Late
    }
}

impl Footprint {
    /// Whether the latest request may leave a key or queue entry on the node, now or later.
    ///
    /// This is only ruled out if a non-waiting request was refused, or the request certainly did
    /// not execute. In particular, a node that timed out needs a release.
    fn may_leave_state(&self, outcome: &NodeOutcome) -> bool {
        match outcome {
            NodeOutcome::Pending
            | NodeOutcome::Answered(Answer::Done | Answer::Counted(_) | Answer::Queued { .. }) => {
                true
            }
            NodeOutcome::Answered(
                Answer::Missing | Answer::Taken { .. } | Answer::Rival { .. } | Answer::Present(_),
            ) => self.waits,
            NodeOutcome::Failed(failure) => failure.may_have_run(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        backend::redis::safety::IfHeld,
        types::{Defaults, Key, LockOptions, NodeFailure, Outcome, OwnerId},
    };

    fn collector() -> VoteCollector {
        VoteCollector::new(LeaseState::new(Key::new("k"), OwnerId::of_bits(1), 3, false))
    }

    /// Requests the vote of node 0.
    fn request(votes: &mut VoteCollector, if_held: IfHeld) -> (Request, ReplyTo) {
        let params = Defaults::default().params(LockOptions::new()).unwrap();
        let create =
            |lease: &mut LeaseState| lease.request_vote(0, if_held, &params, Moment::ORIGIN);
        votes.request(0, create).unwrap()
    }

    fn answer(
        votes: &mut VoteCollector,
        (request, reply_to): (Request, ReplyTo),
        outcome: Outcome,
    ) {
        reply_to.deliver(request.answered(outcome));
        votes.process_replies();
    }

    #[test]
    fn doubt_applies_only_to_the_latest_request() {
        let mut votes = collector();
        let (first, reply_to) = request(&mut votes, IfHeld::Queue);
        reply_to.clone().deliver_in_doubt(first.fail(NodeFailure::Unresponsive));
        votes.process_replies();
        assert!(votes.is_in_doubt());

        request(&mut votes, IfHeld::Queue);
        reply_to.deliver_in_doubt(first.fail(NodeFailure::Unresponsive));
        votes.process_replies();
        assert!(!votes.is_in_doubt());
    }

    #[test]
    fn release_reaches_every_node_that_may_have_state() {
        let taken = Answer::Taken { remaining: None };
        let timeout = NodeFailure::Timeout { after: Duration::ZERO };
        // Each outcome, and whether it needs a release after a non-waiting and a waiting request.
        for (outcome, expected) in [
            (None, [true, true]),
            (Some(Ok(Answer::Done)), [true, true]),
            (Some(Ok(taken)), [false, true]),
            (Some(Err(timeout)), [true, true]),
            (Some(Err(NodeFailure::Unresponsive)), [false, false]),
        ] {
            let actual = [IfHeld::Refuse, IfHeld::Queue].map(|if_held| {
                let mut votes = collector();
                let sent = request(&mut votes, if_held);
                if let Some(outcome) = outcome.clone() {
                    answer(&mut votes, sent, outcome);
                }
                votes.open()[0] == NodeOutcome::Pending
            });
            assert_eq!(actual, expected, "{outcome:?}");
        }

        // An earlier request may have left a queue entry, whatever the latest outcome is.
        let mut votes = collector();
        for outcome in [Ok(Answer::Queued { remaining: None }), Err(NodeFailure::Unresponsive)] {
            let sent = request(&mut votes, IfHeld::Queue);
            answer(&mut votes, sent, outcome);
        }
        assert_eq!(votes.open()[0], NodeOutcome::Pending);
    }
}
