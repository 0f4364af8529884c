//! Decides how many partitions a replica leads.
//!
//! 1. The earliest members get the larger shares. A new member therefore raises no other's share,
//!    and a departure lowers none, so no partition moves in vain.
//! 2. A partition that stays free is an *orphan*. Any replica adopts it, and keeps that many more
//!    until the members change. Giving it up sooner would leave its work undone again.
//! 3. A member that finds no partition for its share joins again, which is such a change. It waits
//!    until it is no longer [new](super::probation), because the others may not have counted it yet.
//! 4. Replicas that start or recover together wait for one round, in which they count each other.

use std::{collections::BTreeMap, mem, time::Duration};

use crate::runtime::Moment;

/// The pause between two plans.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);
/// The time in which partitions move, apart from the drain timeout.
const MOVE_TIME: Duration = Duration::from_secs(10);
const MAX_REJOIN_DELAY: Duration = Duration::from_mins(4);

/// Returns the share of the member that joined after `rank` others.
pub(super) fn share(partitions: usize, members: usize, rank: usize) -> usize {
    partitions.saturating_sub(rank).div_ceil(members.max(1))
}

/// How many partitions a member is entitled to.
#[derive(Clone, Copy)]
pub(super) struct Share {
    /// Among the members that count.
    pub(super) counted: usize,
    /// Among all members. Those that do not count still take free partitions.
    pub(super) of_all: usize,
}

/// A replica's state at the start of a round.
#[derive(Clone, Copy)]
pub(super) struct Status {
    pub(super) is_ready: bool,
    pub(super) join: Join,
}

/// The result of a round's attempt to join the members.
#[derive(Clone, Copy)]
pub(super) enum Join {
    /// The replica was already a member, or stands by.
    Unchanged,
    New,
    /// The servers would grant no partition either, so reading them would only add to their load.
    Failed,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// How many partitions to lead.
    pub(super) target: usize,
    pub(super) should_rejoin: bool,
}

pub(super) struct Planner {
    orphan_after: Duration,
    move_time: Duration,
    was_ready: bool,
    free_since: BTreeMap<usize, Moment>,
    /// How many partitions the replica leads above its share.
    adopted: usize,
    /// Since when the replica has found no partition for its share.
    short_since: Option<Moment>,
    /// Until when the other members may not count this one.
    new_until: Moment,
    /// Doubles with each attempt, because that can interrupt the work on adopted partitions.
    rejoin_delay: Duration,
}

impl Planner {
    pub(super) fn new(orphan_after: Duration, drain_timeout: Duration) -> Self {
        let move_time = MOVE_TIME.saturating_add(drain_timeout);
        Self {
            orphan_after,
            move_time,
            was_ready: true,
            free_since: BTreeMap::new(),
            adopted: 0,
            short_since: None,
            new_until: Moment::ORIGIN,
            rejoin_delay: move_time,
        }
    }

    /// Returns `true` if the replica may act in this round.
    pub(super) fn begin_round(&mut self, status: Status) -> bool {
        let was_ready = mem::replace(&mut self.was_ready, status.is_ready);
        if !was_ready {
            self.record_outage();
        }

        let has_recovered = status.is_ready && !was_ready;
        match status.join {
            Join::Unchanged => !has_recovered,
            Join::New | Join::Failed => false,
        }
    }

    /// The other members could not take their shares either, so the time until now makes no orphans.
    pub(super) fn record_outage(&mut self) {
        self.free_since.clear();
    }

    pub(super) fn joined(&mut self, new_until: Moment) {
        self.new_until = new_until;
    }

    pub(super) fn members_changed(&mut self) {
        self.adopted = 0;
        self.short_since = None;
    }

    /// Records which partitions a replica could acquire.
    pub(super) fn observe(&mut self, free: &[usize], now: Moment) {
        let since = |partition| self.free_since.get(partition).copied().unwrap_or(now);
        self.free_since = free.iter().map(|partition| (*partition, since(partition))).collect();
    }

    /// Records that a partition has had a leader since the last observation.
    pub(super) fn taken(&mut self, partition: usize) {
        self.free_since.remove(&partition);
    }

    pub(super) fn free_since(&self, partition: usize) -> Option<Moment> {
        self.free_since.get(&partition).copied()
    }

    pub(super) fn orphans(&self, now: Moment) -> usize {
        self.free_since.values().filter(|since| now.since(**since) >= self.orphan_after).count()
    }

    /// `share` is `None` if the members are unknown. `leading` excludes the terms that are stopping.
    pub(super) fn plan(&mut self, share: Option<Share>, leading: usize, now: Moment) -> Plan {
        let orphans = self.orphans(now);
        let Some(Share { counted: share, of_all }) = share else {
            // Without a share, the replica keeps what it has, and only adopts.
            return Plan { target: leading.saturating_add(orphans), should_rejoin: false };
        };

        let available = leading.saturating_add(self.free_since.len());
        self.end_adoptions(share, available);
        self.adopt(share, leading, orphans);
        let should_rejoin = self.has_been_short(of_all, leading, available, now);
        Plan { target: share.saturating_add(self.adopted), should_rejoin }
    }

    /// An adoption ends when another replica takes the partition over.
    fn end_adoptions(&mut self, share: usize, available: usize) {
        self.adopted = self.adopted.min(available.saturating_sub(share));
    }

    /// Makes room for the orphans above the share.
    fn adopt(&mut self, share: usize, leading: usize, orphans: usize) {
        if orphans > 0 {
            let above_share = leading.saturating_add(orphans).saturating_sub(share);
            self.adopted = self.adopted.max(above_share);
        }
    }

    /// Whether the replica has found no partition for its share for longer than a move takes.
    fn has_been_short(
        &mut self,
        share: usize,
        leading: usize,
        available: usize,
        now: Moment,
    ) -> bool {
        if leading >= share {
            self.rejoin_delay = self.move_time;
        }
        if available >= share {
            self.short_since = None;
            return false;
        }

        // A crashed replica's partitions can outlast its membership by up to a TTL.
        let limit = self.rejoin_delay.saturating_add(self.orphan_after);
        let short_since = *self.short_since.get_or_insert(now);
        now.since(short_since.max(self.new_until)) >= limit
    }

    pub(super) fn rejoined(&mut self) {
        self.rejoin_delay =
            self.rejoin_delay.saturating_mul(2).min(MAX_REJOIN_DELAY).max(self.move_time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);
    const READY: Status = Status { is_ready: true, join: Join::Unchanged };
    const UNREADY: Status = Status { is_ready: false, ..READY };

    #[test]
    fn replica_waits_for_one_round_after_joining_or_recovering() {
        let mut planner = Planner::new(TTL, TTL);
        let rounds = [Status { join: Join::New, ..READY }, READY, UNREADY, READY, READY];
        let may_act = rounds.map(|status| planner.begin_round(status));
        assert_eq!(may_act, [false, true, true, false, true]);
    }

    #[test]
    fn replica_that_cannot_join_reads_nothing() {
        assert!(!Planner::new(TTL, TTL).begin_round(Status { join: Join::Failed, ..UNREADY }));
    }

    #[test]
    fn partition_that_was_free_during_an_outage_is_no_orphan() {
        let start = Moment::default();
        for (status, orphans) in [(READY, 1), (UNREADY, 0)] {
            let mut planner = Planner::new(TTL, TTL);
            planner.begin_round(status);
            planner.observe(&[7], start);

            planner.begin_round(READY);
            planner.observe(&[7], start.plus(TTL));
            assert_eq!(planner.orphans(start.plus(TTL)), orphans);
        }
    }

    #[test]
    fn shares_are_even_and_only_shrink_when_a_member_joins() {
        for partitions in [1, 5, 12, 64, 1_000, 1_024] {
            for members in 1..=64 {
                let shares: Vec<_> =
                    (0..members).map(|rank| share(partitions, members, rank)).collect();
                assert_eq!(shares.iter().sum::<usize>(), partitions);
                for (rank, own) in shares.into_iter().enumerate() {
                    assert!(own - partitions / members <= 1);
                    assert!(share(partitions, members + 1, rank) <= own);
                }
            }
        }
    }
}
