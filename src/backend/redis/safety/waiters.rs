//! The owners that are queued on one node: when a hand-off counts, and when a request is in doubt.
//!
//! From its second request on, a waiter *offers* any vote that it has to the waiters ahead of it. If
//! the connection is lost before the reply, the node could still execute that request after the
//! owner has obtained a new vote, and give that vote away. The owner is then *in doubt*, and gets no
//! vote from the node unless the old connection is known to be dead.

use std::{collections::BTreeSet, time::Duration};

use super::request::{Ended, Purpose, Reply, Stamp};
use crate::{
    backend::redis::{
        by_owner::ByOwner,
        protocol::{HandedOver, Operation},
    },
    runtime::Moment,
    types::{Answer, ClockDrift, NodeFailure, OwnerId},
};

/// A waiter's latest request on the current connection.
#[derive(Clone, Debug)]
struct Waiting<T> {
    number: u32,
    stamp: Stamp,
    /// The request could offer a vote, and is not known to have been executed.
    may_still_offer: bool,
    /// The node has confirmed the queue entry.
    is_queued: bool,
    reply_to: T,
}

/// `T` is the destination of a waiter's replies.
#[derive(Clone, Debug)]
pub(crate) struct Waiters<T> {
    waiting: ByOwner<Waiting<T>>,
    in_doubt: BTreeSet<OwnerId>,
}

impl<T> Waiters<T> {
    pub(crate) fn new() -> Self {
        Self { waiting: ByOwner::default(), in_doubt: BTreeSet::new() }
    }

    /// Records a request that is about to be sent. It replaces the owner's previous one.
    pub(super) fn enter(&mut self, owner: OwnerId, number: u32, stamp: Stamp, reply_to: T) {
        debug_assert!(!self.in_doubt.contains(&owner), "an owner in doubt requests no vote");
        debug_assert!(
            self.waiting.get(&owner).is_none_or(|previous| previous.number <= number),
            "a request is not sent after a later one of its owner"
        );
        let waiting =
            Waiting { number, stamp, may_still_offer: number > 1, is_queued: false, reply_to };
        self.waiting.insert(owner, waiting);
    }

    /// Records the reply to a waiter's request, unless the owner has sent a later one.
    pub(crate) fn replied(&mut self, reply: &Reply) {
        let owner = reply.stamp.owner;
        let Purpose::Vote { number, .. } = reply.stamp.purpose else { return };
        let Some(latest) = self.waiting.get_mut(&owner) else { return };
        let answers_latest = latest.number == number;
        if !answers_latest {
            return;
        }

        latest.is_queued = matches!(reply.outcome, Ok(Answer::Queued { .. }));
        match reply.outcome {
            // The node has executed the request, and the owner keeps waiting.
            Ok(Answer::Queued { .. } | Answer::Taken { .. }) => latest.may_still_offer = false,
            // The node may yet execute the request.
            Err(NodeFailure::Timeout { .. } | NodeFailure::Disconnected { .. }) => {}
            // The request is over, and no hand-off is expected for it.
            _ => drop(self.waiting.remove(owner)),
        }
    }

    /// Matches a hand-off to its owner's latest request. Returns `None` if it is stale.
    ///
    /// The vote starts at the request time plus the wait that the node reports, minus drift, and no
    /// later than `now`.
    pub(crate) fn handed_over(
        &mut self,
        lock: HandedOver,
        now: Moment,
        drift: ClockDrift,
    ) -> Option<(T, Reply)> {
        let HandedOver { owner, number, waited, token } = lock;
        if self.waiting.get(&owner)?.number != number {
            return None;
        }
        let Waiting { stamp, reply_to, .. } = self.waiting.remove(owner)?;

        let waited_at_least = waited.saturating_sub(drift.over(waited));
        let since_request = now.since(stamp.sent);
        let later = waited_at_least.min(since_request);

        let answer = token.map_or(Answer::Done, Answer::Counted);
        let reply = Reply { later, ..stamp.reply(Ok(answer)) };
        Some((reply_to, reply))
    }

    /// Removes and returns all waiters, because their connection can deliver no more hand-offs.
    pub(crate) fn connection_lost(&mut self) -> Vec<(T, Stamp)> {
        let mut removed = Vec::new();
        for (owner, waiting) in self.waiting.take_sorted() {
            if waiting.may_still_offer {
                self.in_doubt.insert(owner);
            }
            removed.push((waiting.reply_to, waiting.stamp));
        }
        removed
    }

    /// Records that the node can execute no request of a lost connection.
    pub(crate) fn lost_connections_ended(&mut self) {
        self.in_doubt.clear();
    }

    /// Whether the operation requests a vote that an earlier request could give away.
    pub(crate) fn is_in_doubt(&self, operation: &Operation) -> bool {
        operation.is_grant()
            && operation.owner().is_some_and(|owner| self.in_doubt.contains(&owner))
    }

    /// Discards the state of an owner that has been released, and so counts no more votes.
    pub(crate) fn released(&mut self, ended: &Ended) {
        self.waiting.remove(ended.owner);
        self.in_doubt.remove(&ended.owner);
    }

    /// Returns a reply that reports no time left on the key, if the node has confirmed the owner's
    /// queue entry. The owner then repeats its request.
    pub(crate) fn wake(&self, owner: OwnerId) -> Option<(&T, Reply)> {
        let waiting = self.waiting.get(&owner).filter(|waiting| waiting.is_queued)?;
        let queued = Answer::Queued { remaining: Some(Duration::ZERO) };
        Some((&waiting.reply_to, waiting.stamp.reply(Ok(queued))))
    }
}
