//! Tracks the replicas that share the partitions.
//!
//! A member holds one of the locks `<name>#member-1` to `#member-64`, its *slot*. It also holds
//! `<name>#member-<slot>-of-<count>`, so a member without that lock uses another count. It takes that
//! lock first, and leaves if it loses either, so that a slow member does not appear to differ.

use std::{collections::BTreeMap, time::Duration};

use super::{
    plan::{Share, share},
    probation::{Member, Probation},
};
use crate::{
    backend::interface::PolledLock,
    client::{guard::LockGuard, locker::Locker},
    runtime::Moment,
    types::{AcquireError, LockOptions},
};

pub(super) const MAX_MEMBERS: usize = 64;

struct Own {
    slot: usize,
    guard: LockGuard,
    count_guard: LockGuard,
}

pub(super) struct Membership {
    locker: Locker,
    name: String,
    count: usize,
    own: Option<Own>,
    /// The result of the latest complete read, sorted.
    members: Vec<Member>,
    /// Those of them that count for the shares.
    counted: Vec<Member>,
    pub(super) probation: Probation,
    /// Since when the member in each slot has lacked the lock for this replica's count.
    differs_since: BTreeMap<usize, Moment>,
}

impl Membership {
    pub(super) fn new(locker: &Locker, name: &str, count: usize, ttl: Duration) -> Self {
        let unlimited = LockOptions::new().max_hold(Duration::MAX);
        Self {
            locker: locker.with_options(unlimited).with_reserve().with_precedence(),
            name: name.to_owned(),
            count,
            own: None,
            members: Vec::new(),
            counted: Vec::new(),
            probation: Probation::new(ttl),
            differs_since: BTreeMap::new(),
        }
    }

    fn slot_lock(&self, slot: usize) -> String {
        format!("{}#member-{slot}", self.name)
    }

    fn count_lock(&self, slot: usize) -> String {
        format!("{}-of-{}", self.slot_lock(slot), self.count)
    }

    pub(super) fn has_joined(&self) -> bool {
        self.own.as_ref().is_some_and(|own| !own.guard.is_lost() && !own.count_guard.is_lost())
    }

    pub(super) fn is_full(&self) -> bool {
        self.members.len() == MAX_MEMBERS
    }

    /// Whether another member counts for the shares.
    pub(super) fn has_others(&self) -> bool {
        self.counted.len() > 1
    }

    /// Tries the slots that appear free in random order, or else any slot, to get its refusal.
    pub(super) async fn join(&mut self) -> Result<(), AcquireError> {
        self.own = None;
        let is_free = |slot: &usize| self.members.iter().all(|member| member.slot != *slot);
        let mut free: Vec<_> = (1..=MAX_MEMBERS).filter(is_free).collect();
        free.sort_by_cached_key(|_| self.locker.random.bits());

        let own = loop {
            match self.take_slot(free.pop().unwrap_or(1)).await {
                Ok(own) => break own,
                Err(error) if error.is_contended() && !free.is_empty() => {}
                Err(error) => return Err(error),
            }
        };
        self.own = Some(own);
        self.probation.restart();
        Ok(())
    }

    async fn take_slot(&self, slot: usize) -> Result<Own, AcquireError> {
        let count_guard = self.locker.try_patiently(&self.count_lock(slot)).await?;
        let guard = self.locker.try_patiently(&self.slot_lock(slot)).await?;
        Ok(Own { slot, guard, count_guard })
    }

    pub(super) async fn leave(&mut self) {
        if let Some(own) = self.own.take() {
            own.guard.release().await.ok();
        }
    }

    /// Returns the locks to read for [`update`](Self::update).
    pub(super) fn locks(&self) -> Vec<String> {
        let counts = self.members.iter().map(|member| self.count_lock(member.slot));
        (1..=MAX_MEMBERS).map(|slot| self.slot_lock(slot)).chain(counts).collect()
    }

    /// Returns whether the members that count have changed, or `None` if a read has failed.
    pub(super) fn update(&mut self, reads: &[Option<PolledLock>], now: Moment) -> Option<bool> {
        let (slots, counts) = reads.split_at_checked(MAX_MEMBERS)?;
        let mut members = Vec::new();
        for (slot, read) in (1..).zip(slots) {
            // A revoked slot has no time, and is no member.
            let owner = read.as_ref()?.owner.as_deref();
            if let Some(joined_ms) = owner.and_then(|owner| self.locker.backend.requested_at(owner))
            {
                members.push(Member { joined_ms, slot });
            }
        }
        members.sort_unstable();

        let mut differs_since = BTreeMap::new();
        for (member, read) in self.members.iter().zip(counts) {
            if read.as_ref()?.owner.is_none() && members.contains(member) {
                let since = self.differs_since.get(&member.slot).copied().unwrap_or(now);
                differs_since.insert(member.slot, since);
            }
        }
        self.differs_since = differs_since;

        self.probation.observe(&members, now);
        let mut counted = members.clone();
        counted.retain(|member| self.probation.counts(member, now) || self.is_own(member));

        let has_changed = counted != self.counted;
        self.members = members;
        self.counted = counted;
        Some(has_changed)
    }

    fn is_own(&self, member: &Member) -> bool {
        self.own.as_ref().is_some_and(|own| own.slot == member.slot)
    }

    /// Returns `None` while this replica should be a member, but is not listed.
    pub(super) fn share(&self) -> Option<Share> {
        if self.own.is_none() {
            return self.is_full().then_some(Share { counted: 0, of_all: 0 });
        }
        let among = |members: &[Member]| {
            let rank = members.iter().position(|member| self.is_own(member))?;
            Some(share(self.count, members.len(), rank))
        };
        Some(Share { counted: among(&self.counted)?, of_all: among(&self.members)? })
    }

    /// Counts the members that have not shown this replica's count since `time`.
    pub(super) fn differing_since(&self, time: Moment) -> usize {
        self.differs_since.values().filter(|since| **since < time).count()
    }
}
