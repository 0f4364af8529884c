//! A request for one node, and the reply that answers it.
//!
//! A request's [`Stamp`] travels with it and returns in its [`Reply`]. A reply therefore cannot be
//! credited to another owner, node or request, however late it arrives.

use std::time::Duration;

use crate::{
    backend::redis::protocol::Operation,
    runtime::Moment,
    types::{FencingToken, Outcome, OwnerId},
};

/// An operation for the node that the stamp names.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) operation: Operation,
    pub(crate) stamp: Stamp,
    /// The vote that the operation continues, if it is an extension.
    pub(crate) vote: Option<HeldVote>,
}

/// A vote that counted when its extension was requested.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldVote {
    pub(super) until: Moment,
    /// The fencing counter's TTL in milliseconds, or 0 for an unfenced lock.
    pub(super) idle_ms: u64,
    pub(super) token: FencingToken,
}

impl HeldVote {
    pub(crate) fn until(self) -> Moment {
        self.until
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
    pub(crate) fn unrecorded(node: usize) -> Self {
        Self { owner: OwnerId::of_bits(0), node, sent: Moment::default(), purpose: Purpose::Other }
    }

    /// Returns the node's index.
    pub(crate) fn node(&self) -> usize {
        self.node
    }

    /// Returns the reply that consists of this outcome.
    pub(crate) fn reply(self, outcome: Outcome) -> Reply {
        Reply { stamp: self, outcome, later: Duration::ZERO }
    }
}

/// The outcome of a request. Its receiver can neither change it nor reuse its stamp.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Reply {
    pub(super) stamp: Stamp,
    pub(super) outcome: Outcome,
    /// For a hand-off, the time from the request to the start of the vote. Otherwise zero.
    pub(super) later: Duration,
}

impl Reply {
    /// Returns the node's index.
    pub(crate) fn node(&self) -> usize {
        self.stamp.node
    }

    pub(crate) fn outcome(&self) -> &Outcome {
        &self.outcome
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
