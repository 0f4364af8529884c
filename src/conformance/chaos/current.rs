//! The calls of the workload that the previous release lacks. Its worker, in `tests/chaos/released`,
//! replaces this module.

use crate::{AcquireError, AllGuard, FencedGuard, Holder, LeadError, LockGuard, Locker};

/// Whether the client reports that it can grant this lock.
pub(super) fn is_ready_for(locker: &Locker, name: &str) -> bool {
    locker.for_lock(name).is_ready()
}

pub(super) async fn lead_partitions(
    locker: &Locker,
    name: &str,
    count: usize,
    term: impl AsyncFn(&FencedGuard) + Copy,
) -> Result<(), LeadError> {
    locker.lead_partitions(name, count, async |guard, _| term(guard).await).await.map(drop)
}

pub(super) async fn revoke(locker: &Locker, name: &str, holder: &Holder) {
    locker.revoke(name, holder).await.ok();
}

pub(super) async fn permits(
    locker: &Locker,
    name: &str,
    permits: usize,
    wanted: usize,
) -> Result<AllGuard, AcquireError> {
    locker.permits(name, permits, wanted).await
}

pub(super) async fn downgrade(locker: &Locker, writer: FencedGuard) -> Option<LockGuard> {
    locker.downgrade(writer).await.ok()
}
