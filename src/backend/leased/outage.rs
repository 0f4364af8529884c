//! Decides when a client may repeat a failed operation.
//!
//! Each operation pauses for a fifth of the time for which it has been failing. While the backend as a
//! whole is failing, each [`RetryKind`] also admits only one operation per pause, so the load does not
//! depend on the number of callers. Any successful write ends that, so errors of one key do not hold up
//! the keys that work.

use std::{mem, time::Duration};

use crate::runtime::Moment;

const MIN_PAUSE: Duration = Duration::from_millis(250);
/// With jitter, a client still recovers within 3 s.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// A wrong `Retry-After` must not disable the client for good.
const MAX_RETRY_AFTER: Duration = Duration::from_mins(5);

/// The kinds of repeated operation. They take turns separately, so that none can starve another.
#[derive(Clone, Copy)]
pub(crate) enum RetryKind {
    Attempt,
    Release,
    Probe,
    /// The renewal of a waiter's place in a queue.
    #[cfg_attr(
        not(feature = "etcd"),
        expect(dead_code, reason = "other waiters repeat their attempt")
    )]
    Wait,
    /// The request for a lease, which a full cluster refuses while it still serves reads.
    #[cfg_attr(not(feature = "etcd"), expect(dead_code, reason = "only etcd grants leases"))]
    Grant,
    /// Another request that every member of a cluster has failed.
    #[cfg_attr(not(feature = "etcd"), expect(dead_code, reason = "only etcd has members"))]
    Round,
}

/// The evidence of one call about the server's health.
#[derive(Clone, Copy)]
pub(crate) enum Evidence {
    Stored,
    /// An acquisition has succeeded. Unlike a renewal or a scratch write, it disproves a `Retry-After`.
    Granted,
    /// Any other reply, including a conflict and a quarantine.
    Replied,
    Failed {
        is_put: bool,
        retry_after: Duration,
    },
}

#[derive(Clone, Copy, Default)]
pub(super) struct Outage {
    /// When the calls began to fail. `None` while the server is healthy.
    since: Option<Moment>,
    /// Whether a `put` has failed since the latest one succeeded. Reads then prove no recovery.
    pub(super) has_failed_put: bool,
    throttled_until: Moment,
    next_attempt: Moment,
    next_release: Moment,
    next_probe: Moment,
    next_wait: Moment,
    next_grant: Moment,
    next_round: Moment,
    /// Set by a shutdown, whose requests never wait.
    is_ignored: bool,
}

impl Outage {
    #[cfg(feature = "etcd")]
    pub(super) fn ignored() -> Self {
        Self { is_ignored: true, ..Self::default() }
    }

    #[cfg(feature = "postgres")]
    pub(super) fn duration(&self, now: Moment) -> Duration {
        self.since.map_or_default(|since| now.since(since))
    }

    pub(super) fn is_over(&self) -> bool {
        self.since.is_none()
    }

    /// Returns whether the evidence ends an outage.
    pub(super) fn record(&mut self, evidence: Evidence, now: Moment) -> bool {
        match evidence {
            Evidence::Replied if self.has_failed_put => false,
            Evidence::Replied => self.since.take().is_some(),
            Evidence::Stored => {
                self.has_failed_put = false;
                self.since.take().is_some()
            }
            Evidence::Granted => now < mem::take(&mut self.throttled_until),
            Evidence::Failed { .. } if self.is_ignored => false,
            Evidence::Failed { is_put, retry_after } => {
                self.since = self.since.or(Some(now));
                self.has_failed_put |= is_put;
                let until = now.plus(retry_after.min(MAX_RETRY_AFTER));
                self.throttled_until = self.throttled_until.max(until);
                false
            }
        }
    }

    /// Takes the kind's turn, or returns how long to wait for it.
    pub(super) fn take_turn(
        &mut self,
        kind: RetryKind,
        now: Moment,
        randomness: u32,
    ) -> Result<(), Duration> {
        let next = match kind {
            RetryKind::Attempt => &mut self.next_attempt,
            RetryKind::Release => &mut self.next_release,
            RetryKind::Probe => &mut self.next_probe,
            RetryKind::Wait => &mut self.next_wait,
            RetryKind::Grant => &mut self.next_grant,
            RetryKind::Round => &mut self.next_round,
        };

        let turn_at = if self.since.is_some() { *next } else { now };
        let due = turn_at.max(self.throttled_until);
        if now < due {
            return Err(due.since(now));
        }

        *next = match self.since {
            Some(since) => now.plus(pause(now.since(since), randomness)),
            None => now,
        };
        Ok(())
    }
}

/// Returns the pause with a jitter of ±25%. `randomness` is in `0..=100`.
pub(crate) fn pause(failing_for: Duration, randomness: u32) -> Duration {
    let jitter = 0.75 + f64::from(randomness.min(100)) / 200.0;
    failing_for.div_f64(5.0).clamp(MIN_PAUSE, MAX_PAUSE).mul_f64(jitter)
}
