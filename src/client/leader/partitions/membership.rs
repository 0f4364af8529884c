//! Tracks the replicas that share the partitions.
//!
//! A member holds one of the locks `<name>#member-1` to `#member-64`, its *slot*. It also holds
//! `<name>#member-<slot>-of-<count>`, so a member without that lock uses another count.

use std::{collections::BTreeMap, time::Duration};

use super::plan::share;
use crate::{
    backend::interface::PolledLock,
    client::{guard::LockGuard, locker::Locker},
    runtime::Moment,
    types::{AcquireError, LockOptions},
};

pub(super) const MAX_MEMBERS: usize = 64;

/// Sorts by the time of joining.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Member {
    joined_ms: u64,
    slot: usize,
}

struct Own {
    slot: usize,
    guard: LockGuard,
    count_guard: Option<LockGuard>,
}

pub(super) struct Membership {
    locker: Locker,
    name: String,
    count: usize,
    own: Option<Own>,
    /// The result of the latest complete read, sorted.
    members: Vec<Member>,
    /// Since when the member in each slot has lacked the lock for this replica's count.
    differs_since: BTreeMap<usize, Moment>,
}

impl Membership {
    pub(super) fn new(locker: &Locker, name: &str, count: usize) -> Self {
        let unlimited = LockOptions::new().max_hold(Duration::MAX);
        Self {
            locker: locker.with_options(unlimited).with_reserve(),
            name: name.to_owned(),
            count,
            own: None,
            members: Vec::new(),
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
        self.own.as_ref().is_some_and(|own| !own.guard.is_lost())
    }

    pub(super) fn is_full(&self) -> bool {
        self.members.len() == MAX_MEMBERS
    }

    /// Acquires whichever of its two locks this replica lacks.
    pub(super) async fn join(&mut self) -> Result<(), AcquireError> {
        let mut own = match self.own.take() {
            Some(own) if !own.guard.is_lost() => own,
            Some(_) | None => self.take_slot().await?,
        };
        if own.count_guard.as_ref().is_none_or(LockGuard::is_lost) {
            // The slot's previous member may still have this lock. The next call tries again.
            own.count_guard = self.locker.try_acquire(&self.count_lock(own.slot)).await.ok();
        }
        self.own = Some(own);
        Ok(())
    }

    /// Tries the slots that appear free in random order, or else any slot, to get its refusal.
    async fn take_slot(&self) -> Result<Own, AcquireError> {
        let is_free = |slot: &usize| self.members.iter().all(|member| member.slot != *slot);
        let mut free: Vec<_> = (1..=MAX_MEMBERS).filter(is_free).collect();
        free.sort_by_cached_key(|_| self.locker.random.bits());
        loop {
            let slot = free.pop().unwrap_or(1);
            match self.locker.try_acquire(&self.slot_lock(slot)).await {
                Ok(guard) => return Ok(Own { slot, guard, count_guard: None }),
                Err(error) if error.is_contended() && !free.is_empty() => {}
                Err(error) => return Err(error),
            }
        }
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

    /// Returns whether the members have changed, or `None` if a read has failed.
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

        let has_changed = members != self.members;
        self.members = members;
        Some(has_changed)
    }

    /// Returns `None` while this replica should be a member, but is not listed.
    pub(super) fn share(&self) -> Option<usize> {
        let Some(own) = &self.own else { return self.is_full().then_some(0) };
        let rank = self.members.iter().position(|member| member.slot == own.slot)?;
        Some(share(self.count, self.members.len(), rank))
    }

    /// Counts the members that have not shown this replica's count since `time`.
    pub(super) fn differing_since(&self, time: Moment) -> usize {
        self.differs_since.values().filter(|since| **since < time).count()
    }
}
