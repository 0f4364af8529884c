//! Remembers the latest round that confirmed each shard's master. The
//! [core](crate::backend::redis::safety::reuse) decides whether a reply may rely on it.

use std::collections::BTreeMap;

use super::{peers::Peers, report::Master};
use crate::runtime::Moment;

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RoundStart {
    pub(super) number: u64,
    /// A time before the round's first request, by the clock that measures validity.
    pub(super) at: Moment,
}

#[derive(Default)]
pub(super) struct RecentRounds {
    /// The latest round that has succeeded for any shard.
    latest: RoundStart,
    by_shard: BTreeMap<usize, Confirmed>,
}

#[derive(Default)]
struct Confirmed {
    /// Only a later round can replace `master`.
    round: RoundStart,
    /// `None` before the first confirmation, and after a failed one.
    master: Option<Master>,
}

impl RecentRounds {
    pub(super) fn succeeded(&mut self, round: RoundStart) {
        self.latest = self.latest.max(round);
    }

    /// Keeps the shard from using any round up to `last_round`.
    pub(super) fn failed(&mut self, shard: usize, last_round: u64) {
        let round = RoundStart { number: last_round, at: Moment::ORIGIN };
        self.by_shard.insert(shard, Confirmed { round, master: None });
    }

    /// Returns the start of the latest round that is known to have confirmed this node ID and epoch.
    pub(super) fn confirming(
        &mut self,
        peers: &Peers,
        shard: usize,
        master: &Master,
    ) -> Option<Moment> {
        let confirmed = self.by_shard.entry(shard).or_default();
        let round = self.latest;
        if round.number > confirmed.round.number && peers.has_confirmed(round.number, shard, master)
        {
            *confirmed = Confirmed { round, master: Some(master.clone()) };
        }
        (confirmed.master.as_ref() == Some(master)).then_some(confirmed.round.at)
    }
}
