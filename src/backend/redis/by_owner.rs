//! A map by owner ID, for entries that every acquisition inserts and removes.

use std::{
    mem,
    ops::{Deref, DerefMut},
};

use foldhash::HashMap;

use crate::types::OwnerId;

/// The number of entries for which an empty map keeps its memory.
const RETAINED: usize = 1024;

/// A hash map, which is three times as fast as a B-tree here. Its order is random, so sort the owners
/// before acting on them: the simulator must be deterministic, and older owners should go first.
#[derive(Clone, Debug)]
pub(crate) struct ByOwner<T>(HashMap<OwnerId, T>);

impl<T> ByOwner<T> {
    /// Removes an entry. Removing the last one frees the memory of a burst.
    pub(crate) fn remove(&mut self, owner: OwnerId) -> Option<T> {
        let removed = self.0.remove(&owner);
        if self.0.is_empty() {
            self.0.shrink_to(RETAINED);
        }
        removed
    }

    /// Removes and returns all entries, in the order of their owners.
    pub(crate) fn take_sorted(&mut self) -> Vec<(OwnerId, T)> {
        let mut entries = Vec::from_iter(mem::take(&mut self.0));
        entries.sort_unstable_by_key(|(owner, _)| *owner);
        entries
    }
}

impl<T> Default for ByOwner<T> {
    fn default() -> Self {
        Self(HashMap::default())
    }
}

impl<T> Deref for ByOwner<T> {
    type Target = HashMap<OwnerId, T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<T> DerefMut for ByOwner<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map_of(count: u128) -> ByOwner<()> {
        let mut map = ByOwner::default();
        map.extend((0..count).map(|bits| (OwnerId::of_bits(bits), ())));
        map
    }

    #[test]
    fn entries_are_taken_in_order() {
        let mut map = map_of(100);
        assert!(map.take_sorted().iter().map(|(owner, ())| owner.bits()).eq(0..100));
        assert!(map.is_empty());
    }

    #[test]
    fn memory_of_a_burst_is_freed() {
        let mut map = map_of(20_000);
        assert!((0..20_000).all(|bits| map.remove(OwnerId::of_bits(bits)).is_some()));
        assert!(map.capacity() < 2 * RETAINED);
    }
}
