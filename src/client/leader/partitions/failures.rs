//! Decides which partitions a replica leaves to the others, because its own work on them fails.
//!
//! The cause may be local, such as a wrong password. After three quick failures in a row, the replica
//! therefore takes the partition only once it has been free for long enough that another replica would
//! have adopted it. A pause that counted from the failure would let several bad replicas take turns.

use std::{collections::BTreeMap, time::Duration};

use crate::runtime::Moment;

/// Work that lasts this long has probably made progress, even if it then fails.
pub(super) const QUICK: Duration = Duration::from_secs(4);
const MAX_FAILURES: u32 = 3;
/// The time in which the other replicas adopt an orphan, and try its work.
const MAX_MARGIN: Duration = Duration::from_secs(10);
/// If a partition becomes free this long after the latest failure, the replica may have recovered, and
/// tries once more.
const RETRY_AFTER: Duration = Duration::from_mins(1);

struct Streak {
    failures: u32,
    latest: Moment,
}

pub(super) struct Failures {
    pause: Duration,
    streaks: BTreeMap<usize, Streak>,
}

impl Failures {
    /// The others adopt a partition that has been free for `orphan_after`.
    pub(super) fn new(orphan_after: Duration) -> Self {
        let pause = orphan_after.saturating_add(orphan_after.min(MAX_MARGIN));
        Self { pause, streaks: BTreeMap::new() }
    }

    pub(super) fn record_quick_failure(&mut self, partition: usize, now: Moment) {
        let earlier = self.streaks.get(&partition).map_or_default(|streak| streak.failures);
        self.streaks.insert(partition, Streak { failures: earlier.saturating_add(1), latest: now });
    }

    /// Records that a term has ended in any other way.
    pub(super) fn end_streak(&mut self, partition: usize) {
        self.streaks.remove(&partition);
    }

    pub(super) fn should_avoid(&self, partition: usize, free_since: Moment, now: Moment) -> bool {
        let Some(streak) = self.streaks.get(&partition) else { return false };
        let is_recent = free_since.since(streak.latest) < RETRY_AFTER;
        streak.failures >= MAX_FAILURES && is_recent && now.since(free_since) < self.pause
    }
}
