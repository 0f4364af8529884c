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
/// How often that time doubles at most, so that the factor cannot overflow.
const MAX_KEEP_DOUBLINGS: u32 = 16;

/// The largest jitter, which keeps waiters that started together from polling in lockstep.
const MAX_JITTER: u8 = 20;
/// The `randomness` for which [`Backoff::delay`] adds no jitter of its own.
const NO_JITTER: u32 = 50;
/// The delay of a poll after a key's expiry, in case the node's clock lags.
const EXPIRY_MARGIN: Duration = Duration::from_millis(2);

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
    /// The share of each poll interval that this waiter waits, from 80 to 100.
    poll_percent: u32,
    /// How long this waiter delays a poll after a key's expiry, beyond [`EXPIRY_MARGIN`].
    expiry_jitter: Duration,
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
        // The lowest byte of an owner ID is random.
        let [random_byte, ..] = owner.bits().to_le_bytes();
        let jitter = MAX_JITTER.saturating_sub(random_byte % (MAX_JITTER + 1));
        Self {
            longest: params.ttl.min(MAX_POLL_INTERVAL),
            poll_percent: 100_u32.saturating_sub(jitter.into()),
            expiry_jitter: Duration::from_millis(jitter.into()),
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
        let has_vote = votes.outcomes().any(NodeOutcome::is_done);
        let is_split = has_vote && votes.outcomes().any(is_held_by_other);

        if !is_split {
            self.offer = None;
        } else if self.offer.is_none() {
            let doublings = self.offers.min(MAX_KEEP_DOUBLINGS);
            let factor = 2_u32.saturating_pow(doublings);
            let keep_for = self.slowest.saturating_mul(factor).min(MAX_KEEP);
            self.offer = Some(due_after(keep_for));
        }
    }

    /// Returns the time between requests to the nodes that have not granted, with jitter.
    fn poll_interval(&self) -> Duration {
        let interval = if self.must_poll {
            let next_poll = self.polls.saturating_add(1);
            POLL_BACKOFF.delay(next_poll, NO_JITTER).min(self.longest)
        } else {
            self.longest
        };

        interval.saturating_mul(self.poll_percent).checked_div(100).unwrap_or(interval)
    }

    /// Returns the time until a quorum of keys expires without renewal, plus a margin and jitter.
    /// The waiter must poll then, because expiry triggers no hand-off.
    fn free_after(&self, votes: &VoteCollector) -> Duration {
        let mut soonest_first: PerNode<Duration> = votes.outcomes().map(time_until_free).collect();
        soonest_first.sort_unstable();

        let last_of_quorum = quorum(soonest_first.len()).saturating_sub(1);
        let quorum_free_after = soonest_first.get(last_of_quorum).copied().unwrap_or(Duration::MAX);

        quorum_free_after.saturating_add(EXPIRY_MARGIN).saturating_add(self.expiry_jitter)
    }

    /// Whether the votes stay split although no node has queued this waiter. Without the ACL
    /// permissions for queues, an offer only extends the vote. So does every offer of a reader.
    pub(super) fn is_deadlocked(&self, votes: &VoteCollector) -> bool {
        let is_open = |outcome: &NodeOutcome| {
            matches!(outcome, NodeOutcome::Pending | NodeOutcome::Answered(Answer::Queued { .. }))
        };
        let are_offers_in_vain = votes.lease.key().is_reader() || !votes.outcomes().any(is_open);
        self.offers >= MAX_BLIND_OFFERS
            && votes.outcomes().any(NodeOutcome::is_done)
            && are_offers_in_vain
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

/// Whether the node refused or queued the waiter, because another owner has the key.
fn is_held_by_other(outcome: &NodeOutcome) -> bool {
    matches!(outcome, NodeOutcome::Answered(Answer::Queued { .. } | Answer::Taken { .. }))
}

/// Returns the time until another owner's key expires on a node, or `Duration::MAX` if that is unknown.
fn time_until_free(outcome: &NodeOutcome) -> Duration {
    match outcome {
        NodeOutcome::Answered(Answer::Queued { remaining } | Answer::Taken { remaining }) => {
            remaining.unwrap_or(Duration::MAX)
        }
        NodeOutcome::Answered(_) => Duration::ZERO,
        NodeOutcome::Pending | NodeOutcome::Failed(_) => Duration::MAX,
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
