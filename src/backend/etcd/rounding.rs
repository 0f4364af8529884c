//! Converts TTLs and retentions to the whole seconds that etcd supports.

use std::time::Duration;

use crate::types::{OptionsError, Retention};

/// Leaves time to renew a lock with another member when one does not reply.
pub(super) const MIN_LOCK_TTL: Duration = Duration::from_secs(3);
/// etcd lengthens shorter leases to this.
const MIN_LEASE_TTL: Duration = Duration::from_secs(2);
/// etcd removes expired keys up to a second late.
const MIN_PERIOD: Duration = Duration::from_secs(5);

pub(super) fn round_up(duration: Duration) -> Duration {
    Duration::from_secs(duration.as_secs().saturating_add(u64::from(duration.subsec_nanos() > 0)))
}

pub(super) fn lock_ttl(ttl: Duration) -> Duration {
    round_up(ttl).max(MIN_LOCK_TTL)
}

pub(super) fn check_retention(retention: Retention) -> Result<(), OptionsError> {
    match retention {
        Retention::After(ttl) => Retention::After(round_up(ttl)).check(),
        Retention::Period(period) if period < MIN_PERIOD => {
            Err(OptionsError::TooShort { name: "period", least: MIN_PERIOD })
        }
        Retention::Period(_) | Retention::Retry(_) => Ok(()),
    }
}

/// The TTL of a completion record, or `None` if the record would last into the next period.
pub(super) fn record_ttl(retention: Retention, elapsed: Duration) -> Option<Duration> {
    match retention {
        Retention::After(ttl) => Retention::After(round_up(ttl)).ttl(elapsed),
        Retention::Period(_) => retention.ttl(elapsed).filter(|ttl| *ttl >= MIN_LEASE_TTL),
        // The deadline in the value ends the record, so the lease may be slightly longer.
        Retention::Retry(_) => retention.ttl(elapsed).map(round_up),
    }
}
