//! When a waiter asks the nodes again without having heard anything.

use std::time::Duration;

use tokio::time::Instant;

use super::votes::Votes;
use crate::{
    runtime::{backoff::Backoff, clock::due_after},
    types::{
        majority::quorum,
        node::{Answer, NodeFailure},
        options::LockParams,
        owner_id::OwnerId,
        report::{NodeOutcome, NodeReports},
    },
};

/// How often a waiter asks the nodes without its vote. That finds the locks of dead holders, and makes up for lost
/// messages.
const LONGEST: Duration = Duration::from_secs(2);
/// The same for nodes that will not tell when the lock is free. The first pauses are short, as the lock may go round
/// quickly.
const UNTOLD: Backoff =
    Backoff { first: Duration::from_millis(10), cap: Duration::from_millis(200) };
/// A waiter offers votes that are no quorum after this time at most.
const MAX_KEEP: Duration = Duration::from_millis(200);
/// After how long at least.
const MIN_KEEP: Duration = Duration::from_micros(500);

/// The limit for [`next_timeout`]. It is well below the time after which a connection is replaced.
const MAX_TIMEOUT: Duration = Duration::from_secs(1);

/// Which nodes to ask again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Again {
    /// The nodes without our vote.
    Others,
    /// The nodes with our vote. Asking offers it to the first in the queue.
    Offer,
}

impl Again {
    /// The nodes of which that is so.
    pub(super) fn indices(self, votes: &Votes) -> Vec<usize> {
        votes.indices(|outcome| match self {
            Self::Others => !outcome.is_done() && *outcome != NodeOutcome::Pending,
            Self::Offer => outcome.is_done(),
        })
    }
}

#[derive(Debug)]
pub(super) struct RetrySchedule {
    longest: Duration,
    /// In percent, so that waiters who began together do not ask in step.
    spread: u32,
    requested: Instant,
    /// How often it has asked nodes that will not tell.
    untold: u32,
    is_untold: bool,
    offer: Option<Instant>,
    offers: u32,
    slowest: Duration,
}

impl RetrySchedule {
    pub(super) fn new(params: &LockParams, owner: OwnerId) -> Self {
        let randomness = u32::from(owner.bits().to_le_bytes()[0]) % 21;
        Self {
            longest: params.ttl.min(LONGEST),
            spread: randomness.saturating_add(80),
            requested: Instant::now(),
            untold: 0,
            is_untold: false,
            offer: None,
            offers: 0,
            slowest: MIN_KEEP,
        }
    }

    /// An answer took so long.
    pub(super) fn answered_after(&mut self, took: Duration) {
        self.slowest = self.slowest.max(took);
    }

    /// What there is to ask next, and when.
    pub(super) fn next(&mut self, votes: &Votes) -> (Instant, Again) {
        let is_anothers = |outcome: &NodeOutcome| {
            matches!(outcome, NodeOutcome::Answered(Answer::Queued { .. } | Answer::Taken { .. }))
        };
        let is_split =
            votes.outcomes().any(NodeOutcome::is_done) && votes.outcomes().any(is_anothers);
        self.offer = is_split.then(|| {
            let keep = self.slowest.saturating_mul(1 << self.offers.min(16)).min(MAX_KEEP);
            self.offer.unwrap_or_else(|| due_after(keep))
        });
        let is_untold =
            |outcome: &NodeOutcome| matches!(outcome, NodeOutcome::Answered(Answer::Taken { .. }));
        let mut every = self.longest;
        self.is_untold = votes.outcomes().any(is_untold);
        if self.is_untold {
            every = UNTOLD.delay(self.untold.saturating_add(1), 50).min(every);
        }
        let every = every.saturating_mul(self.spread).checked_div(100).unwrap_or(every);
        let every = every.min(self.free_after(votes));
        let others = (self.requested.checked_add(every).unwrap_or(self.requested), Again::Others);
        self.offer.filter(|offer| *offer < others.0).map_or(others, |offer| (offer, Again::Offer))
    }

    /// When a quorum of keys expires if nobody renews them. A dead holder hands over to nobody.
    fn free_after(&self, votes: &Votes) -> Duration {
        let free_after = |outcome: &NodeOutcome| match outcome {
            NodeOutcome::Answered(Answer::Queued { remaining } | Answer::Taken { remaining }) => {
                remaining.unwrap_or(Duration::MAX)
            }
            NodeOutcome::Answered(_) => Duration::ZERO,
            NodeOutcome::Pending | NodeOutcome::Failed(_) => Duration::MAX,
        };
        let mut all: Vec<Duration> = votes.outcomes().map(free_after).collect();
        all.sort_unstable();
        let index = quorum(all.len()).saturating_sub(1);
        let free_after = all.get(index).copied().unwrap_or(Duration::MAX);
        // The node's clock may be a moment behind. Waiters who began together ask within 20 ms.
        let later = 102_u32.saturating_sub(self.spread);
        free_after.saturating_add(Duration::from_millis(later.into()))
    }

    /// Notes that these nodes are asked now.
    pub(super) fn record_retry(&mut self, again: Again) {
        match again {
            Again::Others => {
                self.requested = Instant::now();
                self.untold = self.untold.saturating_add(u32::from(self.is_untold));
            }
            Again::Offer => {
                self.offer = None;
                self.offers = self.offers.saturating_add(1);
            }
        }
    }
}

/// The nodes whose connection was lost. They cannot tell us of a lock that they hand over.
pub(super) fn were_cut_off(votes: &Votes) -> Vec<usize> {
    votes
        .indices(|outcome| matches!(outcome, NodeOutcome::Failed(NodeFailure::Disconnected { .. })))
}

/// Whether a node refuses this owner because of a request on a lost connection.
pub(super) fn is_in_doubt(votes: &Votes) -> bool {
    votes.outcomes().any(|outcome| {
        matches!(outcome, NodeOutcome::Failed(failure) if failure.is_caused_by(NodeFailure::IN_DOUBT))
    })
}

/// The node timeout for a waiter's next attempt. It doubles after a timeout, because an equally short one would fail on
/// slow nodes again and add to their load.
pub(super) fn next_timeout(current: Duration, ttl: Duration, failed: &NodeReports) -> Duration {
    let timed_out: bool = failed
        .iter()
        .any(|node| matches!(node.outcome, NodeOutcome::Failed(NodeFailure::Timeout { .. })));
    let limit: Duration = ttl.checked_div(4).unwrap_or_default().min(MAX_TIMEOUT);
    if timed_out { current.saturating_mul(2).min(limit).max(current) } else { current }
}
