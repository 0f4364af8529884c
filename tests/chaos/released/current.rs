//! Replaces the calls of the workload that the previous release lacks.

use std::time::Duration;

use crate::{FencedGuard, LeadError, Locker};

pub(super) async fn lead_partitions(
    locker: &Locker,
    name: &str,
    count: usize,
    duration: Duration,
    term: impl AsyncFn(&FencedGuard) + Copy,
) -> Result<(), LeadError> {
    let lead = locker.lead_partitions(name, count, async |guard, _| term(guard).await);
    tokio::time::timeout(duration, lead).await.map_or(Ok(()), |ended| ended.map(drop))
}
