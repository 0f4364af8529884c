//! Applies the reply to an extension or a release to a lease, and builds the caller's result.

use super::timer::LeaseTimer;
use crate::{
    backend::{loss::Expiring, telemetry::metrics::Reason},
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

/// Builds the result of a release. `valid_until` is `None` if the lease had ended before it.
pub(crate) fn release(
    lease: &LeaseTimer,
    valid_until: Option<Moment>,
    outcome: Outcome,
    report: impl Fn(Outcome) -> NodeReports,
) -> Result<(), ReleaseError> {
    let was_valid = valid_until.is_some();
    // A release can queue behind other calls, and nothing renews the lease meanwhile. After the
    // validity, a missing lease does not show that it was lost while the caller used it.
    let is_late = valid_until.is_some_and(|until| lease.clock.now() >= until);
    match outcome {
        Ok(Answer::Done) if was_valid => Ok(()),
        Ok(_) if is_late => Err(ReleaseError::Unconfirmed { nodes: report(outcome) }),
        Err(_) if was_valid => Err(ReleaseError::Unconfirmed { nodes: report(outcome) }),
        Ok(_) | Err(_) => {
            lease.loss().notify(Reason::Gone);
            Err(ReleaseError::Lost { nodes: report(outcome) })
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        runtime::Clock,
        types::{Defaults, LockOptions},
    };

    #[test]
    fn missing_lease_is_lost_unless_it_can_have_expired_during_the_release() {
        let params = Defaults::default().params(LockOptions::new()).unwrap();
        let clock = Clock::System;
        let is_lost = |valid_until| {
            let lease = LeaseTimer::new(clock, params, clock.now());
            let report = |_| NodeReports::new(Vec::new());
            let error = release(&lease, valid_until, Ok(Answer::Missing), report).unwrap_err();
            assert_eq!(lease.loss().reason().is_some(), error.is_lost());
            error.is_lost()
        };
        assert!(is_lost(None));
        assert!(is_lost(Some(clock.now().plus(Duration::from_hours(1)))));
        assert!(!is_lost(Some(clock.now())));
    }
}
