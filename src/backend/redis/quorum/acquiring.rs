//! Tracks the acquisitions in progress, so that a shutdown can release them.
//!
//! A claim belongs to its caller's future, which may be neither polled nor dropped. An owner stays
//! listed from its first request until its release is queued or the watchdog has its lease.

use crate::{
    backend::redis::{
        by_owner::ByOwner,
        driver::{NodeDriver, Release, ReleaseKind},
        safety::Ended,
    },
    runtime::{Moment, Mutex, MutexGuard},
    types::{Key, OwnerId},
};

/// What a shutdown needs to release one owner.
#[derive(Debug)]
struct Attempt {
    key: Key,
    undo_until: Option<Moment>,
    /// The [bits](node_bit) of the nodes whose drivers accepted a request.
    nodes: u64,
}

type Requests = ByOwner<Attempt>;

#[derive(Debug, Default)]
pub(crate) struct Acquiring(Mutex<Requests>);

/// The [bits](node_bit) of every node.
pub(super) const ALL_NODES: u64 = u64::MAX;

/// In a fleet of over 64 nodes, some share a bit, which only causes needless releases.
pub(super) fn node_bit(index: usize) -> u64 {
    1_u64.rotate_left(u32::try_from(index).unwrap_or(0))
}

impl Acquiring {
    fn by_owner(&self) -> MutexGuard<'_, Requests> {
        self.0.lock()
    }

    /// Records that the owner may have a key or queue entry on these nodes.
    pub(super) fn insert(&self, owner: OwnerId, key: &Key, nodes: u64, undo_until: Option<Moment>) {
        let mut by_owner = self.by_owner();
        let new_attempt = || Attempt { key: key.clone(), undo_until, nodes: 0 };
        by_owner.entry(owner).or_insert_with(new_attempt).nodes |= nodes;
    }

    pub(crate) fn remove(&self, owner: OwnerId) {
        self.by_owner().remove(owner);
    }

    /// The watchdog must be closed first, so that none of these votes can become a valid lease.
    pub(crate) fn release_all(&self, drivers: &[NodeDriver]) {
        let by_owner = self.by_owner().take_sorted();
        for (owner, Attempt { key, undo_until, nodes }) in by_owner {
            let release = Release {
                ended: Ended::by_shutdown(key, owner),
                undo_until,
                kind: ReleaseKind::Background,
            };
            for (index, driver) in drivers.iter().enumerate() {
                if nodes & node_bit(index) != 0 {
                    driver.release(release.clone(), None);
                }
            }
        }
    }
}
