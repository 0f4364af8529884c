//! Collects the votes of an [attempt](mod@super::attempt) that takes over a detached lock.
//!
//! A *detached lock* has no holder. Its keys store the ID of a *ticket*, which a client presents to resume the lock.

use std::time::Duration;

use futures::FutureExt;
use tokio::{sync::oneshot, time::timeout};

use super::{Quorum, claim::Claim, decision::decide};
use crate::{
    backend::{
        limits::throttle::Slot,
        redis::{
            driver::{NodeDriver, Reading, Release, ReleaseKind},
            safety::{Ended, tally::Decision},
        },
    },
    runtime::Moment,
    types::{
        Answer, Key, LockParams, NodeFailure, NodeOutcome, NodeReports, Origin, OwnerId, TicketId,
        blocking,
        ticket::{MAX_KEEP_FOR, fingerprint},
    },
};

/// A read of a key's value and remaining TTL on one node.
type PendingRead = oneshot::Receiver<Reading>;

/// What an attempt needs from a ticket.
#[derive(Clone, Copy)]
pub(crate) struct Resumption<'a> {
    pub(crate) key: &'a Key,
    pub(crate) owner: OwnerId,
    pub(crate) lineages: &'a [Option<u64>],
    /// When the detached lock expires.
    pub(crate) until: Moment,
}

/// Replaces the ticket's ID with the new owner ID on the nodes that the ticket lists, and returns
/// whether a quorum did so. Each node that swaps the ID counts as a vote.
///
/// A failed attempt without any vote waits up to one more node timeout for the remaining replies.
///
/// If the attempt fails, releasing `claim` *undoes* the swap by restoring the detached lock. This
/// function also sets when that restored lock would expire.
pub(super) async fn swap(
    claim: &mut Claim,
    params: &LockParams,
    resumption: Resumption<'_>,
    slot: Option<Slot>,
) -> Decision {
    // 1. Start reading the detached lock's TTL on each node, before the swap replaces it. Step 4 uses
    //    the replies.
    let requested = claim.now();
    let drivers = claim.quorum().drivers.iter();
    let reads: Vec<_> = drivers
        .map(|driver| driver.start_read(resumption.key.clone(), params.node_timeout, None))
        .collect();

    // 2. Send the swap, and count the votes.
    claim.resume(resumption.owner, resumption.until, resumption.lineages, params, slot);
    let decision = decide(claim, params.node_timeout).await;

    // 3. If no node has voted, wait for the remaining replies. They do not change the decision, but can
    //    prove to the caller that the ticket is no longer valid.
    timeout(params.node_timeout, wait_for_vote_or_all_replies(claim)).await.ok();

    // 4. An undo would restore the detached lock until `resumption.until`. That can be too early, as after
    //    a clock step, so postpone it to the earliest expiry that the nodes have reported so far.
    if let Some(ttl) = shortest_detached_ttl(reads, TicketId::of(resumption.owner)) {
        claim.postpone_undo_expiry(requested.plus(ttl.min(MAX_KEEP_FOR)));
    }
    decision
}

/// Waits until the attempt has a vote, or no reply is pending.
///
/// A vote ends the wait because no other client can resume on that node until the swap is undone.
async fn wait_for_vote_or_all_replies(claim: &mut Claim) {
    while is_pending_without_vote(claim) {
        // The latency that `next` returns is unused, so it needs no real clock.
        let no_clock = Moment::default;
        claim.votes.next(no_clock).await;
    }
}

/// Returns the shortest TTL of the ticket's detached lock among the `reads` that have already succeeded.
fn shortest_detached_ttl(reads: Vec<PendingRead>, ticket: TicketId) -> Option<Duration> {
    let detached_owner = ticket.owner().text();
    let mut shortest = None;
    for read in reads {
        // Skip a node that has not replied, has failed, or has no key.
        let Some(Ok(reply)) = read.now_or_never() else { continue };
        let Ok(Some((value, ttl))) = reply else { continue };

        let is_detached_lock = value.starts_with(detached_owner.as_str());
        if is_detached_lock && shortest.is_none_or(|shortest| ttl < shortest) {
            shortest = Some(ttl);
        }
    }
    shortest
}

fn is_pending_without_vote(claim: &Claim) -> bool {
    claim.votes.outcomes().any(|outcome| *outcome == NodeOutcome::Pending)
        && !claim.votes.outcomes().any(NodeOutcome::is_done)
}

/// Whether a failed attempt shows that no quorum can ever return the detached lock.
pub(crate) fn is_gone(nodes: &NodeReports) -> bool {
    // A node is not asked if the ticket does not list it.
    let ruled_out = nodes
        .iter()
        .filter(|node| {
            matches!(
                node.outcome,
                NodeOutcome::Answered(Answer::Missing) | NodeOutcome::Failed(NodeFailure::NotAsked)
            )
        })
        .count();
    let fleet_size = nodes.as_slice().len();
    ruled_out >= blocking(fleet_size)
}

impl Quorum {
    /// Describes this fleet in a ticket. Clients may list the nodes in any order, so `lineages` are
    /// sorted by name.
    pub(crate) fn origin(&self, lineages: Vec<Option<u64>>) -> Origin {
        let mut nodes: Vec<_> =
            self.drivers.iter().map(|driver| driver.name().as_str()).zip(lineages).collect();
        nodes.sort_unstable();

        let keys = self.registry.keys();
        let mut parts = vec!["redis", keys.prefix.as_str(), keys.queue_namespace()];
        // Clients may know a single server under different names.
        if nodes.len() > 1 {
            parts.extend(nodes.iter().map(|(name, _)| *name));
        }

        Origin {
            deployment: fingerprint(&parts),
            generations: nodes.into_iter().map(|(_, lineage)| lineage).collect(),
        }
    }

    /// Returns a ticket's lineages in the order of the drivers, unless it is from another fleet.
    pub(crate) fn lineages(&self, origin: &Origin) -> Option<Vec<Option<u64>>> {
        let own = self.origin(vec![None; self.drivers.len()]);
        let is_same_fleet = own.deployment == origin.deployment
            && own.generations.len() == origin.generations.len();
        if !is_same_fleet {
            return None;
        }

        // The ticket is sorted by node name, so a node's position is the number of smaller names.
        let mut lineages = Vec::with_capacity(self.drivers.len());
        for driver in &self.drivers {
            let name = driver.name().as_str();
            let position = self.drivers.iter().filter(|other| other.name().as_str() < name).count();
            let lineage = origin.generations.get(position)?;
            lineages.push(*lineage);
        }
        Some(lineages)
    }

    /// Releases a detached lock on the nodes whose index is selected.
    pub(super) fn release_detached(
        &self,
        key: &Key,
        id: TicketId,
        kind: ReleaseKind,
        is_selected: impl Fn(usize) -> bool,
    ) {
        for (index, driver) in self.drivers.iter().enumerate() {
            if is_selected(index) {
                let ended = Ended::ticket(key.clone(), id);
                driver.release(Release { ended, undo_until: None, kind }, None);
            }
        }
    }

    /// Releases a detached lock on the nodes that its ticket lists, and on the others that reply.
    ///
    /// A node that stays down therefore gets no release for the tickets that were issued without it.
    pub(crate) fn end_ticket(&self, key: &Key, id: TicketId, lineages: &[Option<u64>]) {
        self.release_detached(key, id, ReleaseKind::Background, |index| {
            let is_listed = matches!(lineages.get(index), Some(Some(_)));
            is_listed || self.drivers.get(index).is_some_and(NodeDriver::is_responsive)
        });
    }
}
