//! Schedules a waiter's retries while no hand-off arrives.

use std::time::Duration;

use tokio::time::Instant;

use super::collector::VoteCollector;
use crate::{
    backend::redis::safety::tally::PerNode,
    runtime::{Backoff, due_after},
    types::{Answer, LockParams, NodeFailure, NodeOutcome, NodeReports, OwnerId, quorum},
};

/// The longest interval between polls of the nodes that have not granted. Polling recovers from
/// crashed holders and lost notifications.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The polling backoff for nodes that cannot notify the waiter. It starts short, because the lock
/// may change hands quickly.
const POLL_BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(10), cap: Duration::from_millis(200) };
/// The longest time that a waiter keeps a minority of votes before offering them to other waiters.
const MAX_KEEP: Duration = Duration::from_millis(200);
/// The shortest such time.
const MIN_KEEP: Duration = Duration::from_micros(500);

/// How often a waiter offers its votes in vain before it suspects that the nodes have no queues.
const MAX_BLIND_OFFERS: u32 = 4;

/// The nodes that a retry is sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Again {
    /// The nodes that have not granted.
    Others,
    /// The nodes that have granted. The retry offers each vote to the head of the queue.
    Offer,
}

impl Again {
    /// Returns the indices of these nodes.
    pub(super) fn indices(self, votes: &VoteCollector) -> Vec<usize> {
        votes.indices(|outcome| match self {
            Self::Others => !outcome.is_done() && *outcome != NodeOutcome::Pending,
            Self::Offer => outcome.is_done(),
        })
    }
}

#[derive(Debug)]
pub(super) struct RetrySchedule {
    /// The longest interval between polls.
    longest: Duration,
    /// A jitter factor in percent, so that waiters that started together do not poll in lockstep.
    spread: u32,
    /// When the latest poll was sent.
    requested: Instant,
    /// The number of polls of nodes that cannot notify the waiter.
    polls: u32,
    /// Whether a node has refused the waiter without queueing it.
    must_poll: bool,
    /// When the next offer is due.
    offer: Option<Instant>,
    offers: u32,
    /// The highest latency so far.
    slowest: Duration,
}

impl RetrySchedule {
    pub(crate) fn new(params: &LockParams, owner: OwnerId) -> Self {
        let randomness = u32::from(owner.bits().to_le_bytes()[0]) % 21;
        Self {
            longest: params.ttl.min(MAX_POLL_INTERVAL),
            spread: randomness.saturating_add(80),
            requested: Instant::now(),
            polls: 0,
            must_poll: false,
            offer: None,
            offers: 0,
            slowest: MIN_KEEP,
        }
    }

    /// Records the latency of a reply.
    pub(super) fn answered_after(&mut self, took: Duration) {
        self.slowest = self.slowest.max(took);
    }

    /// Returns the time and targets of the next retry.
    pub(crate) fn next(&mut self, votes: &VoteCollector) -> (Instant, Again) {
        self.schedule_offer(votes);
        self.must_poll = votes
            .outcomes()
            .any(|outcome| matches!(outcome, NodeOutcome::Answered(Answer::Taken { .. })));

        let interval = self.poll_interval().min(self.free_after(votes));
        let poll_at = self.requested.checked_add(interval).unwrap_or(self.requested);
        match self.offer {
            Some(offer_at) if offer_at < poll_at => (offer_at, Again::Offer),
            _ => (poll_at, Again::Others),
        }
    }

    /// Keeps an offer scheduled while the votes are split. Its delay doubles with each offer.
    fn schedule_offer(&mut self, votes: &VoteCollector) {
        let is_held_by_other = |outcome: &NodeOutcome| {
            matches!(outcome, NodeOutcome::Answered(Answer::Queued { .. } | Answer::Taken { .. }))
        };
        let is_split =
            votes.outcomes().any(NodeOutcome::is_done) && votes.outcomes().any(is_held_by_other);

        if !is_split {
            self.offer = None;
        } else if self.offer.is_none() {
            let keep = self.slowest.saturating_mul(1 << self.offers.min(16)).min(MAX_KEEP);
            self.offer = Some(due_after(keep));
        }
    }

    /// Returns the time between requests to the nodes that have not granted, with jitter.
    fn poll_interval(&self) -> Duration {
        let interval = if self.must_poll {
            POLL_BACKOFF.delay(self.polls.saturating_add(1), 50).min(self.longest)
        } else {
            self.longest
        };
        interval.saturating_mul(self.spread).checked_div(100).unwrap_or(interval)
    }

    /// Returns the time until a quorum of keys expires without renewal. Expiry triggers no
    /// hand-off.
    fn free_after(&self, votes: &VoteCollector) -> Duration {
        let free_after = |outcome: &NodeOutcome| match outcome {
            NodeOutcome::Answered(Answer::Queued { remaining } | Answer::Taken { remaining }) => {
                remaining.unwrap_or(Duration::MAX)
            }
            NodeOutcome::Answered(_) => Duration::ZERO,
            NodeOutcome::Pending | NodeOutcome::Failed(_) => Duration::MAX,
        };
        let mut all: PerNode<Duration> = votes.outcomes().map(free_after).collect();
        all.sort_unstable();
        let index = quorum(all.len()).saturating_sub(1);
        let free_after = all.get(index).copied().unwrap_or(Duration::MAX);

        // Add 2 ms in case the node's clock lags, and up to 20 ms of jitter.
        let later = 102_u32.saturating_sub(self.spread);
        free_after.saturating_add(Duration::from_millis(later.into()))
    }

    /// Whether the votes stay split although no node has queued this waiter. Without the ACL
    /// permissions for queues, an offer only extends the vote.
    pub(super) fn is_deadlocked(&self, votes: &VoteCollector) -> bool {
        let is_open = |outcome: &NodeOutcome| {
            matches!(outcome, NodeOutcome::Pending | NodeOutcome::Answered(Answer::Queued { .. }))
        };
        self.offers >= MAX_BLIND_OFFERS
            && votes.outcomes().any(NodeOutcome::is_done)
            && !votes.outcomes().any(is_open)
    }

    /// Records that a retry is being sent.
    pub(super) fn record_retry(&mut self, again: Again) {
        match again {
            Again::Others => {
                self.requested = Instant::now();
                self.polls = self.polls.saturating_add(u32::from(self.must_poll));
            }
            Again::Offer => {
                self.offer = None;
                self.offers = self.offers.saturating_add(1);
            }
        }
    }
}

/// Returns the nodes whose connection was lost, and which therefore cannot deliver a hand-off.
pub(super) fn disconnected_nodes(votes: &VoteCollector) -> Vec<usize> {
    votes
        .indices(|outcome| matches!(outcome, NodeOutcome::Failed(NodeFailure::Disconnected { .. })))
}

/// The node timeout for a waiter's next attempt. It doubles after a timeout, because an equally
/// short one would fail on slow nodes again and add to their load.
pub(super) fn next_timeout(
    current: Duration,
    params: &LockParams,
    failed: &NodeReports,
) -> Duration {
    let timed_out = failed
        .iter()
        .any(|node| matches!(node.outcome, NodeOutcome::Failed(NodeFailure::Timeout { .. })));
    if timed_out { current.saturating_mul(2).min(params.longest_node_timeout()) } else { current }
}
