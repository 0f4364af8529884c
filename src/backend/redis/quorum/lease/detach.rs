//! Replaces a lease with a detached lock.

use std::time::Duration;

use super::{End, Lease};
use crate::{
    backend::redis::{
        driver::NodeDriver,
        protocol::Operation,
        quorum::{
            ownership::after_renewal,
            round::Round,
            tally::{Tally, Verdict},
        },
    },
    types::{
        Answer, DetachError, Key, NodeFailure, NodeOutcome, OwnerId, Ticket, TicketId, blocking,
        millis,
    },
};

/// Releases the lease, and the detached lock wherever no ticket lists it.
struct Cleanup<'a> {
    lease: &'a Lease,
    key: &'a Key,
    id: TicketId,
    /// For each node, whether it may have the detached lock without being listed.
    is_unlisted: Vec<bool>,
}

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        // This comes first, because it cancels the swaps that have not been sent.
        self.lease.release_in_background();
        let quorum = self.lease.quorum();
        quorum.release_detached(self.key, self.id, |index| {
            self.is_unlisted.get(index) == Some(&true)
        });
        quorum.acquiring.remove(self.id.owner());
    }
}

impl Lease {
    pub(crate) async fn detach(
        &self,
        key: &Key,
        name: &str,
        keep_for: Duration,
    ) -> Result<Ticket, DetachError> {
        if self.gather_votes().await == Some(Verdict::Gone) {
            return Err(DetachError::Lost);
        }
        let quorum = self.quorum();
        let id = TicketId::new(OwnerId::of_bits(quorum.random.bits()));
        let expires_ms = quorum.registry.server_unix_ms().saturating_add(millis(keep_for));
        let (owner, votes) = {
            let mut state = self.state();
            if state.end.is_some() || state.claim.now() >= state.valid_until {
                return Err(DetachError::Lost);
            }
            state.end = Some(Box::new(End { lost: false, releasing: None }));
            state.claim.votes.take();
            let votes = &state.claim.votes;
            (
                state.claim.owner(),
                (0..votes.len()).map(|index| votes.until(index)).collect::<Vec<_>>(),
            )
        };
        quorum.acquiring.insert(id.owner(), key, u64::MAX, None);

        // A key that is not a counted vote may have arrived after another client held the lock.
        let is_counted =
            |index: usize| votes.get(index).is_some_and(|until| quorum.clock.now() < *until);
        let is_unlisted = (0..votes.len()).map(is_counted).collect();
        let mut cleanup = Cleanup { lease: self, key, id, is_unlisted };
        let initial = |(index, driver): (usize, &NodeDriver)| {
            let failure = || driver.view().status().state.grant_failure();
            if is_counted(index) {
                NodeOutcome::Pending
            } else {
                NodeOutcome::Failed(failure().unwrap_or(NodeFailure::NotAsked))
            }
        };
        let mut round =
            Round::start(quorum.drivers.iter().enumerate().map(initial).collect(), |reply_to| {
                if let Some(driver) = quorum.drivers.get(reply_to.index) {
                    let (key, ticket, keep_ms) = (key.clone(), id.owner(), millis(keep_for));
                    let swap = Operation::Detach { key, owner, ticket, keep_ms, epoch: 0 };
                    driver.request(swap, self.params.node_timeout, reply_to);
                }
            });
        round.decided(self.params.node_timeout, all_replied).await;

        // The swap has checked the marker, so the lineage is no older than the swap. A later one is
        // as good, because no other owner can have had the node while the vote counts.
        let outcomes = round.outcomes();
        let lineage = |(index, outcome): (usize, &NodeOutcome)| {
            quorum.registry.lineage(index).filter(|_| outcome.is_done() && is_counted(index))
        };
        let lineages: Vec<_> = outcomes.iter().enumerate().map(lineage).collect();
        let is_issued =
            lineages.iter().flatten().count() >= quorum.size() && quorum.closed().is_none();
        if is_issued {
            for (is_unlisted, lineage) in cleanup.is_unlisted.iter_mut().zip(&lineages) {
                *is_unlisted &= lineage.is_none();
            }
            return Ok(Ticket {
                name: name.to_owned(),
                id,
                expires_ms,
                origin: quorum.origin(lineages),
            });
        }
        let missing =
            outcomes.iter().filter(|outcome| **outcome == NodeOutcome::Answered(Answer::Missing));
        Err(if missing.count() >= blocking(outcomes.len()) {
            DetachError::Lost
        } else {
            DetachError::Unconfirmed(quorum.reports(outcomes))
        })
    }

    /// Renews the key on every node that replies in time, so that the ticket can list them all.
    async fn gather_votes(&self) -> Option<Verdict> {
        let (mut round, started) = {
            let mut state = self.state();
            let started = state.claim.now();
            if state.end.is_some() || started >= state.valid_until {
                return None;
            }
            (state.claim.extend(&self.params), started)
        };
        round.decided(self.params.node_timeout, all_replied).await;
        let mut state = self.state();
        for (index, outcome) in round.outcomes().iter().enumerate() {
            state.note_renewal(index, outcome, started, *self.params);
        }
        drop(state);
        after_renewal(round.outcomes(), |node| self.is_rejoining(node))
    }
}

fn all_replied(outcomes: &[NodeOutcome]) -> Option<()> {
    Tally::of(outcomes).is_complete().then_some(())
}
