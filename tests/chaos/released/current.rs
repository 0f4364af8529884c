//! Replaces the calls of the workload that the previous release lacks.

use crate::{FencedGuard, LeadError, Locker};

pub(super) async fn lead_partitions(
    locker: &Locker,
    name: &str,
    count: usize,
    term: impl AsyncFn(&FencedGuard) + Copy,
) -> Result<(), LeadError> {
    locker.lead_partitions(name, count, async |guard, _| term(guard).await).await.map(drop)
}
