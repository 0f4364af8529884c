//! Acquires the kind of lock that the options select.

use std::time::Duration;

use quorumlock::{AcquireError, FencedGuard, FencingToken, LockGuard, LockOptions, Locker};

use super::wait::{Wait, is_undone};
use crate::args::Run;

/// Readers enter one at a time, so even `-n` must wait for those ahead of it.
const MIN_READ_WAIT: Duration = Duration::from_secs(1);

/// The kind of lock under which a command runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mode {
    Exclusive,
    Permits(usize),
    Read,
    Write,
}

impl Mode {
    /// Returns the number of a permit, whose lock is named `NAME#NUMBER`.
    pub(super) fn permit_of(self, lock: &LockGuard) -> Option<usize> {
        let Self::Permits(_) = self else { return None };
        lock.resource().rsplit_once('#')?.1.parse().ok()
    }

    pub(super) fn of(run: &Run) -> Self {
        match run.permits {
            Some(permits) => Self::Permits(permits),
            None if run.read => Self::Read,
            None if run.write => Self::Write,
            None => Self::Exclusive,
        }
    }
}

/// Acquires the lock. Without a quorum, waits for one if the options allow it, and tries once more.
pub(super) async fn acquire(
    locker: &Locker,
    name: &str,
    mode: Mode,
    wait: Wait,
) -> Result<(LockGuard, Option<FencingToken>), AcquireError> {
    let attempt = async || acquire_once(locker, name, mode, wait).await;
    match wait.outlast_busy_file(locker, &attempt).await {
        Err(error) if error.is_no_quorum() && !wait.for_quarantine().is_zero() => {
            locker.wait_until_ready().await?;
            if !is_undone(locker).await {
                return Err(error);
            }
            wait.outlast_busy_file(locker, &attempt).await
        }
        result => result,
    }
}

async fn acquire_once(
    locker: &Locker,
    name: &str,
    mode: Mode,
    wait: Wait,
) -> Result<(LockGuard, Option<FencingToken>), AcquireError> {
    let min_wait = if matches!(mode, Mode::Read) { MIN_READ_WAIT } else { Duration::ZERO };
    let locker =
        locker.with_options(LockOptions::new().wait_timeout(wait.for_lock().max(min_wait)));

    Ok(match mode {
        Mode::Exclusive => with_token(locker.acquire_fenced(name).await?),
        Mode::Permits(permits) => (locker.permit(name, permits).await?, None),
        Mode::Read => (locker.acquire_shared(name).await?, None),
        Mode::Write => with_token(locker.acquire_fenced(name).await?),
    })
}

fn with_token(lock: FencedGuard) -> (LockGuard, Option<FencingToken>) {
    let token = lock.token();
    (lock.into(), Some(token))
}
