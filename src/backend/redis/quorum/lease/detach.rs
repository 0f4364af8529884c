//! Replaces a lease with a detached lock.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Lease;
use crate::{
    backend::{
        limits::throttle::Slot,
        redis::{
            driver::ReleaseKind,
            quorum::{Quorum, acquiring::ALL_NODES, round::Round},
            safety::{
                Reply, Request,
                tally::{Ownership, Tally},
            },
        },
    },
    runtime::Moment,
    types::{
        Answer, DetachError, Key, NodeFailure, NodeOutcome, OwnerId, Ticket, TicketId, blocking,
        millis, quorum,
    },
};

/// How often a detach checks whether the nodes vote again.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Releases the lease, and the detached lock wherever no ticket lists it.
struct Cleanup<'a> {
    lease: &'a Lease,
    key: &'a Key,
    id: TicketId,
    /// For each node, whether it may have the detached lock without being listed.
    must_release: Vec<bool>,
}

impl Cleanup<'_> {
    /// Leaves the detached lock on the nodes that have a lineage, which the ticket lists.
    fn keep_on_confirmed_nodes(&mut self, lineages: &[Option<u64>]) {
        for (must_release, lineage) in self.must_release.iter_mut().zip(lineages) {
            if lineage.is_some() {
                *must_release = false;
            }
        }
    }
}

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        // This comes first, because it cancels the swaps that have not been sent.
        self.lease.release_in_background();
        let quorum = self.lease.quorum();
        let kind = self.lease.state().claim.release_kind;
        quorum.release_detached(self.key, self.id, kind, |index| {
            self.must_release.get(index) == Some(&true)
        });
        quorum.acquiring.remove(self.id.owner());
    }
}

/// The votes that a lease had when it ended.
struct FinalVotes<'a> {
    quorum: &'a Quorum,
    /// When each node's vote expires.
    until: Vec<Moment>,
}

impl FinalVotes<'_> {
    fn is_counted(&self, index: usize) -> bool {
        self.until.get(index).is_some_and(|until| self.quorum.clock.now() < *until)
    }

    /// Sends the swaps, of which there is one for each node whose vote counts.
    fn swap(
        &self,
        mut swaps: Vec<Option<Request>>,
        timeout: Duration,
        slot: Option<Slot>,
    ) -> Round {
        // A node without a swap has failed from the start.
        let mut outcomes = Vec::with_capacity(swaps.len());
        for (driver, swap) in self.quorum.drivers.iter().zip(&swaps) {
            if swap.is_some() {
                outcomes.push(NodeOutcome::Pending);
            } else {
                let failure = driver.view().status().state.grant_failure();
                outcomes.push(NodeOutcome::Failed(failure.unwrap_or(NodeFailure::NotAsked)));
            }
        }

        Round::start(outcomes, move |reply_to| {
            if let Some(swap) = swaps.get_mut(reply_to.index()).and_then(Option::take) {
                self.quorum.submit(swap, timeout, reply_to, slot.as_ref());
            }
        })
    }

    /// Returns the lineage of each node that has confirmed the swap and whose vote still counts.
    ///
    /// The swap has checked the marker, so the lineage is no older than the swap. A later one is
    /// as good, because no other owner can have had the node while the vote counts.
    fn confirmed_lineages(&self, outcomes: &[NodeOutcome]) -> Vec<Option<u64>> {
        let lineages = outcomes.iter().enumerate().map(|(index, outcome)| {
            let lineage = self.quorum.registry.lineage(index)?;
            (outcome.is_done() && self.is_counted(index)).then_some(lineage)
        });
        lineages.collect()
    }
}

impl Lease {
    /// Ends the lease, and transfers its keys to the owner ID of a new ticket, which expires after
    /// `keep_for`. Returns the ticket if a quorum confirms the swap. The ticket lists the nodes that
    /// confirmed.
    pub(crate) async fn detach(
        &self,
        key: &Key,
        name: &str,
        keep_for: Duration,
    ) -> Result<Ticket, DetachError> {
        let quorum = self.quorum();
        let next_slot = async || quorum.ticket_slot(key).await.map(Slot::for_all_nodes);

        // Renew first, so that the ticket can list as many nodes as possible.
        match self.gather_votes(next_slot().await).await {
            Some(Ownership::Gone) => return Err(DetachError::Lost),
            Some(Ownership::Ours) => {}
            // The drivers may not have noticed the missing replies yet.
            Some(Ownership::Unknown) | None => sleep(POLL_INTERVAL).await,
        }

        // A failed swap costs the lock, so it outlasts a moment of late replies.
        let patience = self.params.longest_node_timeout();
        let slot = next_slot().await;
        timeout(patience, until_voting(&quorum)).await.ok();

        let id = TicketId::new(OwnerId::of_bits(quorum.random.bits()));
        let expires_ms = quorum.registry.server_unix_ms().saturating_add(millis(keep_for));
        let votes = self.end_for_detach(&quorum)?;
        let swaps = self.request_swaps(id, keep_for);

        // From here on, a shutdown, failure or cancellation releases the detached lock. Dropping `cleanup`
        // does so on the nodes that receive the swap: those with an unexpired vote for this lease.
        quorum.acquiring.insert(id.owner(), key, ALL_NODES, None);
        let must_release = swaps.iter().map(Option::is_some).collect();
        let mut cleanup = Cleanup { lease: self, key, id, must_release };

        let mut round = votes.swap(swaps, patience, slot);
        let record = |reply: &Reply| reply.confirmed_outcome().into();
        round.decided_with(patience, record, quorum_or_all_replied).await;
        round.decided_with(self.params.node_timeout, record, all_replied).await;

        let outcomes = round.outcomes_with(record);
        // Each node that confirmed has a lineage, which identifies the period since it last lost data.
        let lineages = votes.confirmed_lineages(outcomes);
        let confirmations = lineages.iter().flatten().count();
        if confirmations < quorum.majority_size() || quorum.closed().is_some() {
            tracing::debug!(lock = key.as_str(), nodes = %quorum.reports(outcomes), "detach failed");
            return Err(swap_error(&quorum, outcomes));
        }

        cleanup.keep_on_confirmed_nodes(&lineages);
        self.state().claim.release_kind = ReleaseKind::Leftover;
        Ok(Ticket { name: name.to_owned(), id, expires_ms, origin: quorum.origin(lineages) })
    }

    /// Ends a valid lease without releasing its keys.
    fn end_for_detach<'a>(&self, quorum: &'a Quorum) -> Result<FinalVotes<'a>, DetachError> {
        let mut state = self.state();
        let now = state.claim.now();
        if !state.claim.lease_mut().start_detaching(now) {
            return Err(DetachError::Lost);
        }
        tracing::debug!(lock = state.claim.key().as_str(), "detaching the lock");

        state.claim.votes.process_replies();
        let votes = state.lease().votes();
        let until = (0..quorum.drivers.len()).map(|index| votes.until(index)).collect();
        Ok(FinalVotes { quorum, until })
    }

    /// Returns the swap for each node, if its vote counts.
    fn request_swaps(&self, id: TicketId, keep_for: Duration) -> Vec<Option<Request>> {
        let state = self.state();
        let now = state.claim.now();
        let swap = |node| state.lease().request_detachment(node, id, keep_for, now);
        (0..state.claim.votes.len()).map(swap).collect()
    }

    /// Renews the key on every node that replies in time, so that the ticket can list them all.
    async fn gather_votes(&self, slot: Option<Slot>) -> Option<Ownership> {
        let (mut round, _) = self.start_extension(&self.params, slot)?;

        // Replies are recorded on arrival, because their votes may expire while a slow node is awaited.
        let record = |reply: &Reply| self.state().record_renewal(reply);
        round.decided_with(self.params.node_timeout, record, all_replied).await;
        self.ownership(self.note_extension(&mut round))
    }
}

async fn until_voting(quorum: &Quorum) {
    while !quorum.is_voting() && quorum.closed().is_none() {
        sleep(POLL_INTERVAL).await;
    }
}

fn swap_error(quorum: &Quorum, outcomes: &[NodeOutcome]) -> DetachError {
    let missing =
        outcomes.iter().filter(|outcome| **outcome == NodeOutcome::Answered(Answer::Missing));
    if missing.count() >= blocking(outcomes.len()) {
        DetachError::Lost
    } else {
        DetachError::Unconfirmed(quorum.reports(outcomes))
    }
}

fn all_replied(outcomes: &[NodeOutcome]) -> Option<()> {
    Tally::of(outcomes).is_complete().then_some(())
}

fn quorum_or_all_replied(outcomes: &[NodeOutcome]) -> Option<()> {
    let confirmations = outcomes.iter().filter(|outcome| outcome.is_done()).count();
    if confirmations >= quorum(outcomes.len()) { Some(()) } else { all_replied(outcomes) }
}
