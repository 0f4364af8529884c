//! Lets the replies of a sharded Cluster rely on a recent confirmation of their master.
//!
//! A successful round of confirmation proves that no client had adopted a successor when it *started*.
//! A grant or renewal also counts if its reply arrives within [`WINDOW`] of that start. A deposed
//! master can therefore grant locks for that long after the adoption of its successor. Three rules
//! make that harmless:
//!
//! 1. Each quarantine lasts [`MARGIN`] longer, so the successor's covers those grants too.
//! 2. Each lock key lasts `MARGIN` longer than its vote. A holder only moves to the successor while its
//!    vote counts, so its key on the old master outlasts the window.
//! 3. The round must have started after the node's latest verdict, which follows each new connection,
//!    inspection and marker write. A holder that skips a master leaves no key there, and only a round
//!    after that master's quarantine shows that it has not moved on.
//!
//! Unsharded clients use no margin, so their locks cannot share keys with these. Both durations are
//! part of the stored format. `tests/models/reuse.rs` checks the rules.

use std::time::Duration;

use crate::{
    backend::redis::protocol::Operation,
    runtime::Moment,
    types::{ClockDrift, millis, validity::valid_for},
};

pub(super) const WINDOW: Duration = Duration::from_millis(100);
pub(super) const MARGIN: Duration = Duration::from_millis(110);

/// The terms on which one verdict allows reuse.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reuse {
    verdict_at: Moment,
    window: Duration,
}

impl Reuse {
    /// An unusually large drift allowance shortens the window, so that the margin still covers it.
    pub(super) fn new(verdict_at: Moment, drift: ClockDrift) -> Self {
        Self { verdict_at, window: valid_for(MARGIN, drift).min(WINDOW) }
    }

    /// Whether a round that `started` then confirms a reply to `operation` that has arrived by `now`.
    pub(super) fn covers(self, operation: &Operation, started: Moment, now: Moment) -> bool {
        debug_assert!(self.window < MARGIN, "the margin on keys covers the window");
        // Detached locks and job records have no margin.
        let is_grant_or_renewal = matches!(
            operation,
            Operation::Acquire { .. } | Operation::Extend { .. } | Operation::Refill { .. }
        );
        is_grant_or_renewal && started > self.verdict_at && now.since(started) <= self.window
    }
}

/// Lengthens the TTL that the operation sets on a lock key, if any.
pub(super) fn add_margin(operation: &mut Operation) {
    if let Operation::Acquire { ttl_ms, .. }
    | Operation::Extend { ttl_ms, .. }
    | Operation::Refill { ttl_ms, .. }
    | Operation::Resume { ttl_ms, .. } = operation
    {
        *ttl_ms = ttl_ms.saturating_add(millis(MARGIN));
    }
}
