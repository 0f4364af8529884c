//! Decides which members count for the shares, so that a replica in a crash loop gets none.
//!
//! A member is *new* for a minute. If it leaves in that time, this replica counts no new members for a
//! while: briefly after the first such exit, and for ten minutes after a further one. A replica that
//! counts fewer members only leads more, so no partition goes without a leader.
//!
//! Only the members that join after this replica can be new. A rollout replaces the oldest replicas
//! first, so it starts no probation.

use std::{collections::BTreeMap, mem, time::Duration};

use crate::runtime::Moment;

/// How long a member is new, apart from the TTL for which a crashed one stays listed.
const TRIAL: Duration = Duration::from_secs(60);
/// How long new members go uncounted after a single early exit, apart from the TTL.
const AFTER_ONE_EXIT: Duration = Duration::from_secs(20);
/// The same after a further exit within this time. Exceeds Kubernetes' longest restart delay.
const AFTER_FURTHER_EXITS: Duration = Duration::from_secs(600);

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
    latest_exit: Option<Moment>,
    has_further_exit: bool,
}

impl Probation {
    pub(super) fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            previous: None,
            new_since: BTreeMap::new(),
            latest_exit: None,
            has_further_exit: false,
        }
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
        if new_since.keys().any(|member| !members.contains(member)) {
            self.has_further_exit = self.has_exit_within(AFTER_FURTHER_EXITS, now);
            self.latest_exit = Some(now);
        }

        new_since.retain(|member, _| members.contains(member));
        for member in members.iter().filter(|member| !previous.contains(member)) {
            new_since.insert(*member, now);
        }
        self.new_since = new_since;
    }

    pub(super) fn counts(&self, member: &Member, now: Moment) -> bool {
        let applies = self.suspects_crash_loop(now)
            || self.has_exit_within(AFTER_ONE_EXIT.saturating_add(self.ttl), now);
        !(applies && self.new_since.contains_key(member))
    }

    pub(super) fn suspects_crash_loop(&self, now: Moment) -> bool {
        self.has_further_exit && self.has_exit_within(AFTER_FURTHER_EXITS, now)
    }

    fn has_exit_within(&self, span: Duration, now: Moment) -> bool {
        self.latest_exit.is_some_and(|exit| now.since(exit) < span)
    }
}
