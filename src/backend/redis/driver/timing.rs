//! The intervals and limits of the [admission](super::admission) state machine.
//!
//! The client also inspects a node after connecting and after an unexpected reply. While a node
//! keeps failing, the interval grows to about 2 s, unless a renewal needs the inspection. Rejected
//! releases are retried at the same interval, one at a time until one completes. A Sentinel or
//! Cluster master that refuses locks is inspected more often, because it may have been deposed.

use std::time::Duration;

/// How often a non-voting node is inspected.
pub(super) const INSPECT_INTERVAL: Duration = Duration::from_millis(200);
/// The inspection interval at the start of a quarantine, when another client may be about to admit
/// the node. The interval then grows.
pub(super) const MIN_INSPECT_INTERVAL: Duration = Duration::from_millis(20);
/// The TTL of the stored quarantine time. Scheduled jobs may run a day apart.
pub(super) const QUARANTINE_RECORD_TTL: Duration = Duration::from_hours(24);
/// How often a Sentinel or Cluster master is inspected while it refuses locks.
pub(super) const CONTENDED_INSPECT_INTERVAL: Duration = Duration::from_millis(500);
/// A larger clock offset logs a warning, because the token floor derives from the clocks.
pub(super) const MAX_CLOCK_OFFSET: Duration = Duration::from_mins(1);
