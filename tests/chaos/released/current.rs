//! Replaces the calls of the workload that the previous release lacks.

use crate::LockGuard;

pub(super) fn is_lost(guard: &LockGuard) -> bool {
    guard.is_lost()
}
