//! Tracks the owners that are queued on the node through this connection.

use std::time::Duration;

use super::{ByOwner, ReplyTo};
use crate::{
    backend::redis::protocol::HandedOver,
    runtime::Moment,
    types::{Answer, ClockDrift, NodeFailure, Outcome, OwnerId},
};

/// An owner that is waiting for a hand-off.
#[derive(Debug)]
struct Waiting {
    number: u32,
    /// The request could offer a vote, and is not known to have been executed.
    is_in_doubt: bool,
    /// The node has confirmed the queue entry.
    is_queued: bool,
    requested: Moment,
    reply_to: ReplyTo,
}

/// A hand-off that has not been delivered to its owner yet.
pub(super) struct HandOff {
    reply_to: ReplyTo,
    answer: Answer,
    later: Duration,
}

impl HandOff {
    /// Delivers the grant, or the reason why it does not count.
    pub(super) fn notify(self, counts: Result<(), NodeFailure>) {
        match counts {
            Ok(()) => self.reply_to.send_later(Ok(self.answer), self.later),
            Err(failure) => self.reply_to.send(Err(failure)),
        }
    }
}

/// The latest request of each waiter.
#[derive(Debug, Default)]
pub(super) struct Queue(ByOwner<Waiting>);

impl Queue {
    /// Records a request, replacing the owner's previous one.
    pub(super) fn enter(
        &mut self,
        owner: OwnerId,
        number: u32,
        requested: Moment,
        reply_to: &ReplyTo,
    ) {
        let waiting = Waiting {
            number,
            is_in_doubt: number > 1,
            is_queued: false,
            requested,
            reply_to: reply_to.clone(),
        };
        self.0.insert(owner, waiting);
    }

    /// Records the outcome of a request, unless the owner has sent a later one.
    pub(super) fn replied(&mut self, owner: OwnerId, number: u32, outcome: &Outcome) {
        let Some(latest) = self.0.get_mut(&owner).filter(|latest| latest.number == number) else {
            return;
        };
        latest.is_queued = matches!(outcome, Ok(Answer::Queued { .. }));
        match outcome {
            Ok(Answer::Queued { .. } | Answer::Taken { .. }) => latest.is_in_doubt = false,
            Err(NodeFailure::Timeout { .. }) => {}
            _ => self.leave(owner),
        }
    }

    pub(super) fn leave(&mut self, owner: OwnerId) {
        self.0.remove(owner);
    }

    /// Reports that the key has no time left, so that the owner repeats its request. A request that
    /// is still in flight needs no repetition.
    pub(super) fn wake(&self, owner: OwnerId) {
        if let Some(waiting) = self.0.get(&owner).filter(|waiting| waiting.is_queued) {
            waiting.reply_to.clone().send(Ok(Answer::Queued { remaining: Some(Duration::ZERO) }));
        }
    }

    /// Matches a hand-off to its owner's latest request. Returns `None` if it is stale.
    ///
    /// The vote starts at the request time plus the wait that the node reports, minus drift, and no
    /// later than `now`.
    pub(super) fn handed_over(
        &mut self,
        lock: HandedOver,
        now: Moment,
        drift: ClockDrift,
    ) -> Option<HandOff> {
        let HandedOver { owner, number, waited, token } = lock;
        if self.0.get(&owner)?.number != number {
            return None;
        }

        let Waiting { requested, reply_to, .. } = self.0.remove(owner)?;
        let later = waited.saturating_sub(drift.over(waited));
        let answer = token.map_or(Answer::Done, Answer::Counted);
        Some(HandOff { reply_to, answer, later: later.min(now.since(requested)) })
    }

    /// The connection has ended, so no hand-off will be delivered. Returns the owners whose request
    /// is in doubt.
    pub(super) fn end(&mut self, failure: &NodeFailure) -> impl Iterator<Item = OwnerId> + use<> {
        let all = self.0.take_sorted();
        let mut owners = Vec::new();
        for (owner, Waiting { reply_to, is_in_doubt, .. }) in all {
            if is_in_doubt {
                owners.push(owner);
            }
            reply_to.send(Err(failure.clone()));
        }
        owners.into_iter()
    }
}
