//! The calls of the workload that the previous release lacks. Its worker, in `tests/chaos/released`,
//! replaces this module.

use crate::{AcquireError, LockGuard};

/// Whether the lock itself is lost. The clone of a partition's guard also reports a loss once the
/// partition's work is cancelled, which the workload causes on purpose.
pub(super) fn is_lost(guard: &LockGuard) -> bool {
    let lease = guard.lease();
    guard.is_lost() && (lease.loss().reason().is_some() || lease.remaining().is_zero())
}

/// Omits the name of the lock, which is only a scratch lock.
pub(super) fn describe(error: &AcquireError) -> String {
    error.to_string_without_name()
}
