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
        /// The index of the only node in a shard's fleet.
        const ONLY_NODE: usize = 0;

        let Some(shard) = self.shard else { return view.layout };

        // 1. Any shard can show a conflict.
        let mut usable = None;
        if let Some(observed) = view.reachable(ONLY_NODE) {
            match self.check(ONLY_NODE, view, observed) {
                Ok(()) => usable = Some(observed),
                Err(Refusal::OtherLayout(conflict)) => return Layout::Conflict(conflict),
                Err(_) => {}
            }
        }

        // 2. Only shard 0 decides anything else, and only until the layout is settled.
        let is_settled = matches!(view.layout, Layout::Confirmed | Layout::Conflict(_));
        if shard.index > 0 || is_settled {
            return view.layout;
        }

        // 3. Its marker confirms the layout. A client that only inspects predicts the marker that another
        //    would write.
        let Some(observed) = usable else { return Layout::Unavailable };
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
