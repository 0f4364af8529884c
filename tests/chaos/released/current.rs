//! Replaces the calls of the workload that the previous release lacks, or keeps private.
//!
//! That release's read/write lock is a second lock, which does not exclude today's readers. Its
//! plain locks must, so this worker takes one wherever today's worker reads.

use crate::{
    AcquireError, FencedGuard, FencingToken, Holder, LockGuard, Locker, RunError,
    history::{Mode, Outcome},
};

// `build` exports this function.
pub(super) use crate::released::conformance::chaos::is_lost;

pub(super) const READER: Mode = Mode::Exclusive;

pub(super) async fn acquire_shared(locker: &Locker, name: &str) -> Result<LockGuard, AcquireError> {
    locker.acquire(name).await
}

pub(super) async fn try_acquire_shared(
    locker: &Locker,
    name: &str,
) -> Result<LockGuard, AcquireError> {
    locker.try_acquire(name).await
}

pub(super) async fn run_shared<T>(
    locker: &Locker,
    name: &str,
    body: impl AsyncFnOnce(&LockGuard, FencingToken) -> T,
) -> Result<T, RunError> {
    locker.run(name, async |guard| Ok(body(guard, guard.token()).await)).await
}

pub(super) async fn downgrade(_: &Locker, guard: FencedGuard) -> Result<LockGuard, Outcome> {
    if guard.is_lost() { Err(Outcome::Lost) } else { Ok(guard.into()) }
}

pub(super) fn is_reader(_: &Holder) -> bool {
    false
}
