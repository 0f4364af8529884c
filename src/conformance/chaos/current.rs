//! The calls of the workload that the previous release lacks. Its worker, in `tests/chaos/released`,
//! replaces this module.

use crate::Locker;

/// Whether the client reports that it can grant this lock.
pub(super) fn is_ready_for(locker: &Locker, name: &str) -> bool {
    locker.for_lock(name).is_ready()
}
