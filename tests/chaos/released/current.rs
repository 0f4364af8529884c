//! Replaces the calls of the workload that version 0.1.5 lacks.

use crate::{AcquireError, AllGuard, FencedGuard, Holder, LeadError, LockGuard, Locker};

pub(super) fn is_ready_for(locker: &Locker, _name: &str) -> bool {
    locker.is_ready()
}

pub(super) async fn lead_partitions(
    locker: &Locker,
    name: &str,
    count: usize,
    term: impl AsyncFn(&FencedGuard) + Copy,
) -> Result<(), LeadError> {
    locker.lead_with(&format!("{name}#partition-0"), term).await
}

pub(super) async fn revoke(locker: &Locker, name: &str, holder: &Holder) {
    unreachable!("only a current client revokes");
}

pub(super) async fn permits(
    locker: &Locker,
    name: &str,
    permits: usize,
    wanted: usize,
) -> Result<AllGuard, AcquireError> {
    unreachable!("a released client takes single permits")
}

pub(super) async fn downgrade(locker: &Locker, writer: FencedGuard) -> Option<LockGuard> {
    None
}
