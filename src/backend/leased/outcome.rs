//! Applies the reply to an extension or a release to a lease, and builds the caller's result.

use super::timer::LeaseTimer;
use crate::{
    backend::{loss::Expiring, metrics::Reason},
    runtime::Moment,
    types::{Answer, ExtendError, LockParams, NodeFailure, NodeReports, Outcome, ReleaseError},
};

/// Extends or ends the lease according to `reply`. Fails with `Lost` if the lease has ended, and
/// with `Inconclusive` if the request failed but validity remains.
///
/// If the server extended the lease, `reply` contains the time just before the request was sent.
/// `Ok(None)` means that the server no longer has the lease. `report` builds the node reports for
/// an error.
pub(crate) fn extension(
    lease: &LeaseTimer,
    params: LockParams,
    reply: Result<Option<Moment>, NodeFailure>,
    report: impl Fn(Outcome) -> NodeReports,
) -> Result<(), ExtendError> {
    let outcome = match reply {
        Ok(Some(sent)) => {
            lease.extended(sent, params);
            Ok(Answer::Done)
        }
        Ok(None) => {
            lease.lose(Reason::Gone);
            Ok(Answer::Missing)
        }
        Err(failure) => Err(failure),
    };

    // `expire` ends the lease only if no validity remains. Even a confirmation does not revive a
    // lease that has expired meanwhile.
    let has_ended = lease.expire();
    if has_ended {
        return Err(ExtendError::Lost { nodes: Some(report(outcome)) });
    }
    match outcome {
        Ok(_) => Ok(()),
        Err(_) => {
            Err(ExtendError::Inconclusive { remaining: lease.remaining(), nodes: report(outcome) })
        }
    }
}

pub(crate) fn release(
    lease: &LeaseTimer,
    was_valid: bool,
    outcome: Outcome,
    report: impl Fn(Outcome) -> NodeReports,
) -> Result<(), ReleaseError> {
    match outcome {
        Ok(Answer::Done) if was_valid => Ok(()),
        Err(_) if was_valid => Err(ReleaseError::Unconfirmed { nodes: report(outcome) }),
        Ok(_) | Err(_) => {
            lease.loss().notify(Reason::Gone);
            Err(ReleaseError::Lost { nodes: report(outcome) })
        }
    }
}
