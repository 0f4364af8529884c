//! Keeps clients with different numbers of shards from granting the same locks.
//!
//! Each shard is a fleet of one node. All layouts share the keys of shard 0, so its marker decides
//! between them:
//!
//! 1. A shard without a marker is marked only after shard 0 has shown the client's count.
//! 2. A marker of another layout is never replaced, and permanently refuses all shards of the client.
//! 3. A marked shard may be left over from an earlier layout, so it first waits for shard 0 to reply.

use std::time::Duration;

use super::{Fleet, FleetView, Layout, Observation, Refusal, Verdict};
use crate::runtime::Moment;

/// After this time, a shard 0 that has not replied counts as down, and marked shards vote without it.
const AWAITS_SHARD_0_FOR: Duration = Duration::from_secs(1);

impl Fleet {
    /// Returns the layout after the latest observation of this fleet's shard.
    pub(crate) fn next_layout(&self, view: &FleetView) -> Layout {
        let Some(shard) = self.shard else { return view.layout };
        let checked = view.reachable(0).map(|observed| (observed, self.check(0, view, observed)));

        if let Some((_, Err(Refusal::OtherLayout(conflict)))) = checked {
            return Layout::Conflict(conflict);
        }
        if shard.index > 0 || matches!(view.layout, Layout::Confirmed | Layout::Conflict(_)) {
            return view.layout;
        }

        let Some((observed, Ok(()))) = checked else { return Layout::Unavailable };
        // A client that only inspects predicts the marker that another would write.
        if self.marker_of(observed).is_some() || self.keys.is_read_only {
            Layout::Confirmed
        } else {
            Layout::Pending
        }
    }

    /// Whether shard 0 may be about to show another layout.
    pub(super) fn awaits_shard_0(
        &self,
        view: &FleetView,
        observed: &Observation,
        now: Moment,
    ) -> bool {
        self.shard.is_some_and(|shard| shard.index > 0)
            && view.layout == Layout::Pending
            && now < observed.since.plus(AWAITS_SHARD_0_FOR)
    }

    /// Returns the verdict on a shard that may not get its first marker yet.
    pub(super) fn await_layout(&self, view: &FleetView) -> Option<Verdict> {
        if self.shard?.index == 0 {
            return None;
        }
        match view.layout {
            Layout::Confirmed => None,
            Layout::Pending => Some(Verdict::Unknown),
            Layout::Unavailable | Layout::Conflict(_) => Some(Verdict::AwaitQuorum),
        }
    }
}
