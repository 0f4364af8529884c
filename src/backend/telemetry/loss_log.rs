//! Logs each lost lock with its cause, a next step and the state of the nodes.
//!
//! An outage can end thousands of locks at once, so only the first few of a burst are warnings.

use std::{fmt, sync::Arc, time::Duration};

use super::metrics::Reason;
use crate::{
    backend::{
        heartbeat::Heartbeat,
        status::{NodeState, StatusReceiver, describe_nodes},
    },
    runtime::{Clock, Moment, Mutex},
    types::LockParams,
};

/// How many losses of a burst get their own warning.
const MAX_WARNINGS: u64 = 3;
const BURST: Duration = Duration::from_secs(10);
const SHORT_TTL: Duration = Duration::from_secs(1);

/// The settings of a lock that can explain its expiry.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Terms {
    pub(in crate::backend) granted: Moment,
    ttl: Duration,
    /// When `max_hold` is reached.
    hold_until: Moment,
    is_renewed: bool,
}

impl Terms {
    /// `max_hold` counts from `granted`.
    pub(crate) fn new(params: &LockParams, granted: Moment) -> Self {
        let hold_until = params.max_hold.map_or(Moment::NEVER, |max_hold| granted.plus(max_hold));
        Self { granted, ttl: params.ttl, hold_until, is_renewed: params.renew_every.is_some() }
    }
}

/// A lost lock, as its guard knew it.
pub(crate) struct Loss {
    pub(in crate::backend) lock: Box<str>,
    /// The event's message, which names the effect on the holder.
    pub(in crate::backend) effect: &'static str,
    pub(in crate::backend) reason: Reason,
    pub(in crate::backend) terms: Terms,
    /// Whether the holder has let the lock expire.
    pub(in crate::backend) is_planned: bool,
    /// Why the latest renewal failed, if it did.
    pub(in crate::backend) failure: Option<Box<str>>,
}

enum Cause<'a> {
    Gone,
    ShutDown,
    MaxHold,
    RenewalDisabled,
    RuntimeEnded,
    /// Renewal shares a runtime with the application, and did not run for this long.
    Blocked(Duration),
    /// Renewal has its own thread, and did not run for this long.
    Paused(Duration),
    /// The TTL leaves no time for an ordinary delay.
    ShortTtl(Duration),
    NotRenewed {
        failure: Option<&'a str>,
    },
}

impl fmt::Display for Cause<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gone => f.write_str(
                "the servers no longer have the lock; unless an operator freed or revoked it, check \
                 them for restarts and evictions with `quorumlock doctor`",
            ),
            Self::ShutDown => f.write_str("the client was shut down"),
            Self::MaxHold => {
                f.write_str("the lock reached max_hold; raise that limit if the work is healthy")
            }
            Self::RenewalDisabled => f.write_str(
                "the lock expired during its work, and renewal is disabled; raise the TTL and max_ttl, or call extend more often and check its result",
            ),
            Self::RuntimeEnded => f.write_str(
                "the client's runtime has shut down; connect on a runtime that outlives the client",
            ),
            Self::Blocked(stall) => write!(
                f,
                "renewal did not run for {stall:.1?}, because code blocked its runtime or the \
                 process was paused; move blocking code to spawn_blocking, or set dedicated_thread()"
            ),
            Self::Paused(stall) => write!(
                f,
                "renewal did not run for {stall:.1?}, because the process was paused or had no CPU \
                 time; prevent such pauses, or raise the TTL and max_ttl"
            ),
            Self::ShortTtl(ttl) => write!(
                f,
                "the lock expired before it could be renewed, because its TTL is only {ttl:?}; raise the TTL"
            ),
            Self::NotRenewed { failure } => {
                f.write_str("the lock expired before it could be renewed")?;
                if let Some(failure) = failure {
                    write!(f, " ({failure})")?;
                }
                f.write_str("; check the servers and the network with `quorumlock doctor`")
            }
        }
    }
}

/// The losses since the first one of a burst.
#[derive(Debug, Default)]
struct Burst {
    ends: Moment,
    losses: u64,
}

impl Burst {
    /// Counts a loss, and returns its number within the burst.
    fn count(&mut self, now: Moment) -> u64 {
        if now >= self.ends {
            *self = Self { ends: now.plus(BURST), losses: 0 };
        }
        self.losses = self.losses.saturating_add(1);
        self.losses
    }
}

/// Whether the size of a burst is reported at this loss: once it is too large, and at 100, 1,000 and so on.
fn is_milestone(losses: u64) -> bool {
    let is_power_of_ten =
        losses.checked_ilog10().and_then(|n| 10_u64.checked_pow(n)) == Some(losses);
    losses == MAX_WARNINGS + 1 || (losses >= 100 && is_power_of_ten)
}

/// Shared by all guards of a client. It does not keep the client's connections open.
#[derive(Debug)]
pub(crate) struct LossLog {
    clock: Clock,
    nodes: Vec<StatusReceiver>,
    heartbeat: Arc<Heartbeat>,
    has_dedicated_thread: bool,
    burst: Mutex<Burst>,
}

impl LossLog {
    pub(crate) fn new(
        clock: Clock,
        nodes: Vec<StatusReceiver>,
        heartbeat: Arc<Heartbeat>,
        has_dedicated_thread: bool,
    ) -> Self {
        Self { clock, nodes, heartbeat, has_dedicated_thread, burst: Mutex::default() }
    }

    /// Whether the lock has ended only because it has no renewal.
    pub(in crate::backend) fn is_unrenewed_expiry(&self, reason: Reason, terms: &Terms) -> bool {
        matches!(reason, Reason::Expired)
            && !terms.is_renewed
            && self.clock.now() < terms.hold_until
    }

    pub(in crate::backend) fn report(&self, loss: &Loss) {
        let lock = &*loss.lock;
        if loss.is_planned {
            tracing::debug!(lock, "lock expired");
            return;
        }

        let effect = loss.effect;
        let cause = self.cause(loss);
        if matches!(cause, Cause::ShutDown) {
            tracing::debug!(lock, %cause, "{effect}");
            return;
        }

        let losses = self.burst.lock().count(self.clock.now());
        if losses <= MAX_WARNINGS {
            tracing::warn!(lock, %cause, nodes = describe_nodes(&self.nodes), "{effect}");
            return;
        }

        tracing::debug!(lock, %cause, "{effect}");
        if is_milestone(losses) {
            tracing::warn!(
                "lost {losses} locks within {BURST:?}; all but the first {MAX_WARNINGS} are logged \
                 at the debug level"
            );
        }
    }

    fn cause<'a>(&self, loss: &'a Loss) -> Cause<'a> {
        match loss.reason {
            Reason::Gone => Cause::Gone,
            Reason::ShutDown => Cause::ShutDown,
            Reason::Expired => self.cause_of_expiry(loss),
        }
    }

    fn cause_of_expiry<'a>(&self, loss: &'a Loss) -> Cause<'a> {
        let Terms { granted, ttl, hold_until, is_renewed } = loss.terms;
        if self.clock.now() >= hold_until {
            return Cause::MaxHold;
        }
        if !is_renewed {
            return Cause::RenewalDisabled;
        }
        if self.nodes.iter().all(|node| node.status().state == NodeState::ShutDown) {
            return Cause::RuntimeEnded;
        }

        // A lock survives a shorter stall, unless its renewals fail too.
        match self.heartbeat.stall(granted, ttl).filter(|stall| *stall >= ttl.div_f64(3.0)) {
            Some(stall) if self.has_dedicated_thread => Cause::Paused(stall),
            Some(stall) => Cause::Blocked(stall),
            None if ttl < SHORT_TTL => Cause::ShortTtl(ttl),
            None => Cause::NotRenewed { failure: loss.failure.as_deref() },
        }
    }
}
