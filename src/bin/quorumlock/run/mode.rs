//! Acquires the kind of lock that the options select.

use quorumlock::{AcquireError, LockGuard, LockOptions, Locker};

use super::wait::{Wait, is_undone};
use crate::{args::Run, process::Grant};

/// The kind of lock under which a command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Exclusive,
    Shared,
    Permits(usize),
}

impl Mode {
    pub(super) fn of(run: &Run) -> Self {
        match run.permits {
            Some(permits) => Self::Permits(permits),
            None if run.shared => Self::Shared,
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
) -> Result<(LockGuard, Grant), AcquireError> {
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
) -> Result<(LockGuard, Grant), AcquireError> {
    let locker = locker.with_options(LockOptions::new().wait_timeout(wait.for_lock()));
    match mode {
        Mode::Exclusive => {
            let writer = locker.acquire_fenced(name).await?;
            let grant = Grant::Token(writer.token());
            Ok((writer.into(), grant))
        }
        Mode::Shared => {
            let reader = locker.acquire_shared_fenced(name).await?;
            let grant = Grant::SharedToken(reader.token());
            Ok((reader.into(), grant))
        }
        Mode::Permits(permits) => {
            let permit = locker.permit(name, permits).await?;
            let grant = permit_number(&permit).map_or(Grant::Unfenced, Grant::Permit);
            Ok((permit, grant))
        }
    }
}

/// The lock of a permit is named `NAME#NUMBER`.
fn permit_number(permit: &LockGuard) -> Option<usize> {
    permit.resource().rsplit_once('#')?.1.parse().ok()
}
