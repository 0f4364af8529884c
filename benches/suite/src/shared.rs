//! The calls of a reader. The feature `legacy-readers` maps them to the `read` of releases before 0.3.

use quorumlock::{AcquireError, LockGuard, Locker};
use tokio::task::yield_now;

use crate::error::Failure;

#[cfg(not(feature = "legacy-readers"))]
pub async fn acquire(locker: &Locker, name: &str) -> Result<LockGuard, AcquireError> {
    locker.acquire_shared(name).await
}

/// Calls `run_shared` with a closure that awaits once, as real work does.
#[cfg(not(feature = "legacy-readers"))]
pub async fn run(locker: &Locker, name: &str) -> Result<(), Failure> {
    let work = async |_: &quorumlock::SharedGuard| {
        yield_now().await;
        Ok::<_, quorumlock::RunError>(())
    };
    Ok(locker.run_shared(name, work).await?)
}

#[cfg(feature = "legacy-readers")]
pub async fn acquire(locker: &Locker, name: &str) -> Result<LockGuard, AcquireError> {
    locker.read(name).await
}

#[cfg(feature = "legacy-readers")]
pub async fn run(locker: &Locker, name: &str) -> Result<(), Failure> {
    let guard = acquire(locker, name).await?;
    yield_now().await;
    Ok(guard.release().await?)
}
