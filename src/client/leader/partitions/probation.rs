//! Decides which members count for the shares, so that a replica in a crash loop gets none.
//!
//! A member is *new* for a minute. If it leaves in that time, this replica counts no new members for a
//! while: briefly after the first such exit, and for ten minutes after a further one. A replica that
//! counts fewer members only leads more, so no partition goes without a leader.
//!
//! Only the members that join after this replica can be new. A rollout replaces the oldest replicas
//! first, so it starts no probation. A rollback ends several new members, but that is one exit, because
//! none of them joined after the first had left.

use std::{collections::BTreeMap, mem, time::Duration};

use crate::runtime::Moment;

/// How long a member is new, apart from the TTL for which a crashed one stays listed.
const TRIAL: Duration = Duration::from_mins(1);
/// How long new members go uncounted after a single early exit, apart from the TTL.
const AFTER_ONE_EXIT: Duration = Duration::from_secs(20);
/// The same after a further exit within this time. Exceeds Kubernetes' longest restart delay.
const AFTER_FURTHER_EXITS: Duration = Duration::from_mins(10);

/// Sorts by the time of joining.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member {
    pub(super) joined_ms: u64,
    pub(super) slot: usize,
}

/// How long a member is new.
pub(super) fn trial(ttl: Duration) -> Duration {
    TRIAL.saturating_add(ttl)
}

pub(super) struct Probation {
    ttl: Duration,
    /// `None` until the first read after this replica has joined.
    previous: Option<Vec<Member>>,
    /// When each new member was first read.
    new_since: BTreeMap<Member, Moment>,
    exits: Option<Exits>,
}

/// A series of early exits.
#[derive(Clone, Copy)]
struct Exits {
    first: Moment,
    latest: Moment,
    /// Whether a member has joined after the first exit, and has left too.
    is_loop: bool,
}

impl Probation {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl, previous: None, new_since: BTreeMap::new(), exits: None }
    }

    /// Records that this replica has joined. If an outage has ended its membership, that has probably
    /// ended the others' too, which is no sign of a crash.
    pub(super) fn restart(&mut self) {
        self.previous = None;
        self.new_since.clear();
    }

    /// Records a read of the members.
    pub(super) fn observe(&mut self, members: &[Member], now: Moment) {
        let Some(previous) = self.previous.replace(members.to_vec()) else { return };

        let mut new_since = mem::take(&mut self.new_since);
        new_since.retain(|_, since| now.since(*since) < trial(self.ttl));
        let departed = new_since.iter().filter(|(member, _)| !members.contains(member));
        if let Some(joined) = departed.map(|(_, since)| *since).max() {
            self.record_exit(joined, now);
        }

        new_since.retain(|member, _| members.contains(member));
        for member in members.iter().filter(|member| !previous.contains(member)) {
            new_since.insert(*member, now);
        }
        self.new_since = new_since;
    }

    fn record_exit(&mut self, joined: Moment, now: Moment) {
        self.exits = Some(match self.exits_within(AFTER_FURTHER_EXITS, now) {
            Some(Exits { first, is_loop, .. }) => {
                Exits { first, latest: now, is_loop: is_loop || joined >= first }
            }
            None => Exits { first: now, latest: now, is_loop: false },
        });
    }

    pub(super) fn counts(&self, member: &Member, now: Moment) -> bool {
        !(self.applies(now) && self.new_since.contains_key(member))
    }

    /// Whether new members go uncounted.
    pub(super) fn applies(&self, now: Moment) -> bool {
        self.suspects_crash_loop(now)
            || self.exits_within(AFTER_ONE_EXIT.saturating_add(self.ttl), now).is_some()
    }

    pub(super) fn suspects_crash_loop(&self, now: Moment) -> bool {
        self.exits_within(AFTER_FURTHER_EXITS, now).is_some_and(|exits| exits.is_loop)
    }

    fn exits_within(&self, span: Duration, now: Moment) -> Option<Exits> {
        self.exits.filter(|exits| now.since(exits.latest) < span)
    }
}
