//! A request for one node, and the reply that answers it.
//!
//! A request's [`Stamp`] travels with its operation and returns in its [`Reply`]. Code outside this
//! module cannot separate the two, and can only turn a stamp into a failure. A reply therefore cannot
//! be credited to another owner, node or request, however late it arrives.

use std::time::Duration;

use crate::{
    backend::redis::protocol::Operation,
    runtime::Moment,
    types::{Answer, FencingToken, Key, NodeFailure, Outcome, OwnerId, TicketId},
};

/// An operation for the node that the stamp names.
#[derive(Debug)]
pub(crate) struct Request {
    pub(super) operation: Operation,
    pub(super) stamp: Stamp,
    /// The vote that the operation continues, if it is an extension.
    pub(super) vote: Option<HeldVote>,
}

impl Request {
    /// Returns a request that no lease records, such as a read. Returns `None` for an operation on
    /// a lock, which only its lease may request.
    pub(crate) fn unrecorded(node: usize, operation: Operation) -> Option<Self> {
        let stamp = Stamp::unrecorded(node);
        operation.owner().is_none().then_some(Self { operation, stamp, vote: None })
    }

    pub(crate) fn operation(&self) -> &Operation {
        &self.operation
    }

    /// Returns the node's index.
    pub(crate) fn node(&self) -> usize {
        self.stamp.node
    }

    /// Returns the end of the vote that this request continues, if it is an extension.
    pub(crate) fn vote_until(&self) -> Option<Moment> {
        self.vote.map(|vote| vote.until)
    }

    pub(crate) fn fail(&self, failure: NodeFailure) -> Reply {
        self.stamp.fail(failure)
    }

    /// Returns the request for a node whose marker has the lineage `current`.
    ///
    /// A node with another lineage may have restored a used ticket from a snapshot, so it must not
    /// resume this one. But failing here could reject a valid ticket, because `current` may be
    /// outdated. The request therefore names a ticket that was never issued, so that the node only
    /// checks the marker ID that accompanies it:
    ///
    /// - If that ID is outdated, the node refuses the request, and the driver reads the new lineage.
    /// - If it is current, the node reports the ticket as missing, which is then the right answer.
    pub(crate) fn for_lineage(&self, current: Option<u64>) -> Self {
        let mut request = Self { operation: self.operation.clone(), ..*self };
        if let Operation::Resume { owner, lineage, .. } = &mut request.operation
            && current != Some(*lineage)
        {
            let TicketId(issued) = TicketId::of(*owner);
            *owner = TicketId(!issued).attempt(*owner);
        }
        request
    }
}

/// A vote that counted when its extension was requested.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeldVote {
    pub(super) until: Moment,
    /// The fencing counter's TTL in milliseconds, or 0 for an unfenced lock.
    pub(super) idle_ms: u64,
    pub(super) token: FencingToken,
}

/// Shows that an owner relies on none of its keys. A driver releases no key without it.
#[derive(Clone, Debug)]
pub(crate) struct Ended {
    pub(super) key: Key,
    pub(super) owner: OwnerId,
}

impl Ended {
    /// Ends a detached lock, which has no holder.
    pub(crate) fn ticket(key: Key, id: TicketId) -> Self {
        Self { key, owner: id.owner() }
    }

    /// Ends an attempt without its lease. The client must have stopped granting locks.
    pub(crate) fn by_shutdown(key: Key, owner: OwnerId) -> Self {
        Self { key, owner }
    }

    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    pub(crate) fn owner(&self) -> OwnerId {
        self.owner
    }
}

/// Identifies a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamp {
    pub(super) owner: OwnerId,
    pub(super) node: usize,
    /// A time before the request was sent.
    pub(super) sent: Moment,
    pub(super) purpose: Purpose,
}

/// What a successful reply proves. `until` is `sent` plus the requested TTL, minus drift.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    /// The node votes for the owner. `number` counts the owner's requests to it, from 1.
    Vote { number: u32, until: Moment },
    /// The node stores the owner's token.
    Raise,
    /// The node has prolonged a vote.
    Extension { until: Moment },
    /// The node votes for a holder whose vote there is missing or has expired.
    Refill { until: Moment },
    /// Nothing that a lease may rely on.
    Other,
}

impl Stamp {
    /// Returns the stamp of a request that no lease records, such as a release or a read.
    pub(super) fn unrecorded(node: usize) -> Self {
        Self { owner: OwnerId::of_bits(0), node, sent: Moment::default(), purpose: Purpose::Other }
    }

    pub(crate) fn fail(self, failure: NodeFailure) -> Reply {
        self.reply(Err(failure))
    }

    pub(super) fn reply(self, outcome: Outcome) -> Reply {
        Reply { stamp: self, outcome, later: Duration::ZERO, is_confirmed: false }
    }
}

/// The outcome of a request. Its receiver can only confirm it, or replace it with a failure.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Reply {
    pub(super) stamp: Stamp,
    pub(super) outcome: Outcome,
    /// For a hand-off, the time from the request to the start of the vote. Otherwise zero.
    pub(super) later: Duration,
    /// Whether the server is known to have been the master. A success only counts if it is.
    pub(super) is_confirmed: bool,
}

impl Reply {
    /// Returns a reply that no lease records, such as that to a release.
    pub(crate) fn unrecorded(node: usize, outcome: Outcome) -> Self {
        Stamp::unrecorded(node).reply(outcome)
    }

    /// Applies the result of checking, after this reply, that its server is still the master. A
    /// standalone server passes without a check.
    pub(crate) fn confirmed(self, check: Result<(), NodeFailure>) -> Self {
        match check {
            Ok(()) => Self { is_confirmed: true, ..self },
            Err(failure) => self.fail(failure),
        }
    }

    /// Whether this is a success that a deposed master may have sent.
    pub(super) fn lacks_confirmation(&self) -> bool {
        !self.is_confirmed && matches!(self.outcome, Ok(Answer::Done | Answer::Counted(_)))
    }

    /// Returns the outcome, or a failure if it is a success that lacks its confirmation.
    pub(crate) fn confirmed_outcome(&self) -> Outcome {
        if self.lacks_confirmation() {
            let cause = "the server was not confirmed as the master".to_owned();
            return Err(NodeFailure::Disconnected { cause });
        }
        self.outcome.clone()
    }

    /// Replaces the outcome with a failure.
    pub(crate) fn fail(self, failure: NodeFailure) -> Self {
        self.stamp.fail(failure)
    }

    /// Returns the node's index.
    pub(crate) fn node(&self) -> usize {
        self.stamp.node
    }

    pub(crate) fn outcome(&self) -> &Outcome {
        &self.outcome
    }

    pub(crate) fn into_outcome(self) -> Outcome {
        self.outcome
    }

    /// Returns a time before the request was sent.
    pub(crate) fn sent(&self) -> Moment {
        self.stamp.sent
    }

    /// Returns the time from the request to a hand-off, or zero for a direct reply.
    pub(crate) fn later(&self) -> Duration {
        self.later
    }
}
