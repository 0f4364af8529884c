//! The calls of the workload that the previous release lacks. Its worker, in `tests/chaos/released`,
//! replaces this module.

use super::history::{Mode, Outcome};
use crate::{
    AcquireError, DowngradeFailure, FencedGuard, FencingToken, Holder, LockGuard, Locker, RunError,
};

/// The mode of the guards that the following calls return.
pub(super) const READER: Mode = Mode::Read;

pub(super) async fn acquire_shared(locker: &Locker, name: &str) -> Result<LockGuard, AcquireError> {
    locker.acquire_shared(name).await
}

pub(super) async fn try_acquire_shared(
    locker: &Locker,
    name: &str,
) -> Result<LockGuard, AcquireError> {
    locker.try_acquire_shared(name).await
}

pub(super) async fn run_shared<T>(
    locker: &Locker,
    name: &str,
    body: impl AsyncFnOnce(&LockGuard, FencingToken) -> T,
) -> Result<T, RunError> {
    locker.run_shared(name, async |guard| Ok(body(guard, guard.token()).await)).await
}

pub(super) async fn downgrade(locker: &Locker, guard: FencedGuard) -> Result<LockGuard, Outcome> {
    locker.downgrade(guard).await.map_err(|error| match error.cause {
        DowngradeFailure::Lost => Outcome::Lost,
        DowngradeFailure::Acquire(error) => error.into(),
    })
}

pub(super) fn is_reader(holder: &Holder) -> bool {
    holder.is_reader()
}

/// Whether the lock itself is lost. The clone of a partition's guard also reports a loss once the
/// partition's work is cancelled, which the workload causes on purpose.
pub(super) fn is_lost(guard: &LockGuard) -> bool {
    let lease = guard.lease();
    guard.is_lost() && (lease.loss().reason().is_some() || lease.remaining().is_zero())
}
