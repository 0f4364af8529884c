//! Finds the free locks among many, with one request per node for every 64 of them.

use std::time::Duration;

use crate::{
    backend::{
        interface::Occupancy,
        limits::throttle::{Cost, Kind},
        redis::{
            protocol::Operation,
            quorum::{Quorum, acquire::STEP_WAIT, reads::LONGEST_READ_TIMEOUT, round::Round},
            safety::tally::Tally,
        },
    },
    runtime::due_after,
    types::{AcquireError, Answer, Key, NodeFailure, NodeOutcome, blocking, quorum},
};

/// The number of bits in [`Answer::Present`].
pub(crate) const MAX_KEYS: usize = 64;

impl Quorum {
    /// Returns whether each of up to [`MAX_KEYS`] locks is free, held or undecided, in the order of `keys`.
    /// Fails unless a quorum replies within `limit`.
    pub(crate) async fn occupancy(
        &self,
        keys: &[Key],
        limit: Duration,
    ) -> Result<Vec<Occupancy>, AcquireError> {
        let started = self.clock.now();
        let Some(first_key) = keys.first() else { return Ok(Vec::new()) };
        let cost = Cost::read(keys.iter().map(|key| key.as_str().len()).sum());
        let end = due_after(STEP_WAIT);
        let slot = self.throttle.admit(Kind::Lookup, first_key, cost, Duration::ZERO, end).await;
        let slot = slot.ok_or_else(|| self.overloaded(first_key, started))?;
        let limit = slot.timeout(limit, LONGEST_READ_TIMEOUT);

        let mut round =
            Round::start(vec![NodeOutcome::Pending; self.drivers.len()], move |reply_to| {
                if let Some(driver) = self.drivers.get(reply_to.index()) {
                    let share = Some(slot.share(reply_to.index()));
                    driver.execute(Operation::Exists { keys: keys.into() }, limit, reply_to, share);
                }
            });

        // Wait until every lock's state is known, or all nodes have replied.
        let is_final = |outcomes: &[NodeOutcome]| {
            let is_known = !judge(outcomes, keys.len()).contains(&Occupancy::Unknown);
            (is_known || Tally::of(outcomes).is_complete()).then_some(())
        };
        round.decided(limit, is_final).await;
        let outcomes = round.outcomes();
        // Each successful reply is a bitmap of the keys that exist on that node.
        if bitmaps(outcomes).count() >= self.majority_size() {
            return Ok(judge(outcomes, keys.len()));
        }

        if let Some(closed) = self.closed() {
            return Err(closed);
        }
        let timed_out = NodeOutcome::Failed(NodeFailure::Timeout { after: limit });
        let outcomes = outcomes
            .iter()
            .map(|outcome| if *outcome == NodeOutcome::Pending { &timed_out } else { outcome });
        Err(AcquireError::NoQuorum(self.failed_attempt(outcomes, started)))
    }
}

fn bitmaps(outcomes: &[NodeOutcome]) -> impl Iterator<Item = u64> {
    outcomes.iter().filter_map(|outcome| {
        if let NodeOutcome::Answered(Answer::Present(bits)) = outcome { Some(*bits) } else { None }
    })
}

fn judge(outcomes: &[NodeOutcome], keys: usize) -> Vec<Occupancy> {
    let nodes = outcomes.len();
    let replies = bitmaps(outcomes).count();

    let of_key = |index: usize| {
        let present = bitmaps(outcomes).filter(|bits| (bits >> index) & 1 == 1).count();
        if replies.saturating_sub(present) >= quorum(nodes) {
            Occupancy::Free
        } else if present >= blocking(nodes) && replies >= quorum(nodes) {
            Occupancy::Held
        } else {
            Occupancy::Unknown
        }
    };
    (0..keys).map(of_key).collect()
}
