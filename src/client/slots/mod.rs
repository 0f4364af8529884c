//! The locks `<name>#1` to `<name>#<count>`, which make up a semaphore.

pub(super) mod queue;

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

use crate::{
    backend::{
        interface::{Backend, Grant, Occupancy},
        limits::slot_turns::SlotTurns,
    },
    types::{
        AcquireError, Key, LockParams, OptionsError,
        options::{Precedence, check_count},
        resource::check_stem,
    },
};

const MAX_SLOTS: usize = 512;

/// Waiters with equal `Slots` can use each other's grants.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Slots {
    pub(in crate::client) name: String,
    count: usize,
    identity: Arc<str>,
    params: LockParams,
}

impl Slots {
    pub(in crate::client) fn new(
        name: &str,
        count: usize,
        identity: &Arc<str>,
        params: LockParams,
    ) -> Result<Self, OptionsError> {
        check_count("the number of permits", count, MAX_SLOTS)?;
        check_stem(name, format!("#{count}").len())?;
        let params = LockParams { wait: Duration::ZERO, precedence: Precedence::Normal, ..params };
        Ok(Self { name: name.to_owned(), count, identity: Arc::clone(identity), params })
    }

    pub(in crate::client) fn lock_name(&self, slot: usize) -> String {
        format!("{}#{slot}", self.name)
    }

    /// Identifies the semaphore and its size, whatever the caller's identity and options.
    pub(in crate::client) fn key(&self) -> Key {
        Key::new(&self.lock_name(self.count))
    }

    pub(in crate::client) fn all(&self) -> RangeInclusive<usize> {
        1..=self.count
    }

    /// A random order reduces collisions between clients.
    pub(super) fn shuffled(&self, seed: u128) -> Vec<usize> {
        let mut slots: Vec<usize> = self.all().collect();
        slots.sort_by_cached_key(|slot| {
            BuildHasherDefault::<DefaultHasher>::new().hash_one((seed, *slot))
        });
        slots
    }

    pub(in crate::client) async fn acquire(
        &self,
        backend: &dyn Backend,
        slot: usize,
        wait: Duration,
    ) -> Result<Grant, AcquireError> {
        let params = LockParams { wait, precedence: Precedence::Step, ..self.params };
        backend.acquire(&self.lock_name(slot), &self.identity, &params, false).await
    }

    /// Queues for a slot. The request outlives the caller that caused it, so it has no timeout.
    pub(super) async fn wait_for(
        &self,
        backend: &dyn Backend,
        slot: usize,
        turns: &SlotTurns,
    ) -> Result<Grant, AcquireError> {
        let params = LockParams { wait: Duration::MAX, ..self.params };
        backend.acquire_slot(&self.lock_name(slot), &self.identity, &params, turns).await
    }

    /// Reads all slots, in order.
    pub(in crate::client) async fn read(
        &self,
        backend: &dyn Backend,
    ) -> Result<Vec<Occupancy>, AcquireError> {
        let names: Vec<String> = self.all().map(|slot| self.lock_name(slot)).collect();
        backend.occupancy(&names, &self.params).await
    }
}
