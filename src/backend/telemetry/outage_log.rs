//! Logs one warning for each outage that lasts, or that makes a waiting call fail.
//!
//! Retries hide a brief fault from the application, so it needs no warning.

use std::{fmt::Display, mem, time::Duration};

use tokio::time::Instant;

use crate::{
    backend::{
        limits::headroom,
        status::{NodeState, StatusReceiver},
    },
    runtime::Mutex,
    types::{AcquireError, ErrorCode, NodeFailure, NodeOutcome, NodeReport, blocking, quorum},
};

/// How long a fault must last to be worth a warning.
pub(crate) const WARN_AFTER: Duration = Duration::from_secs(5);
/// If nothing reports the end of an outage, a failure after this time begins a new one.
const MAX_GAP: Duration = Duration::from_mins(1);
/// An overload still grants locks, each of which ends the outage.
const OVERLOAD_WARNING_INTERVAL: Duration = Duration::from_mins(1);
const NO_QUORUM: &str = "too few nodes are voting";
const OVERLOAD: &str = "more calls arrive than the nodes can serve";

/// Shared by all acquisitions on one set of nodes.
#[derive(Debug, Default)]
pub(crate) struct OutageLog {
    outage: Mutex<Option<Outage>>,
    overload_warned_at: Mutex<Option<Instant>>,
    /// Empty on etcd, which reports a held lock only if it accepts writes.
    nodes: Vec<StatusReceiver>,
}

#[derive(Debug)]
struct Outage {
    failing_since: Instant,
    last_failure: Instant,
    has_warned: bool,
    /// Whether a node has denied a permission.
    is_denied: bool,
    /// The warning, if it was about a server's error reply.
    rejection: Option<String>,
}

impl Outage {
    fn new(now: Instant) -> Self {
        Self {
            failing_since: now,
            last_failure: now,
            has_warned: false,
            is_denied: false,
            rejection: None,
        }
    }

    /// Records a failure. Returns `true` once, when the failures have continued for `min_duration`.
    fn record(&mut self, now: Instant, min_duration: Duration) -> bool {
        let gap = now.duration_since(mem::replace(&mut self.last_failure, now));
        if gap > MAX_GAP {
            *self = Self::new(now);
        }
        now.duration_since(self.failing_since) >= min_duration
            && !mem::replace(&mut self.has_warned, true)
    }
}

impl OutageLog {
    pub(crate) fn new(nodes: Vec<StatusReceiver>) -> Self {
        Self { nodes, ..Self::default() }
    }

    /// Records an attempt that has failed, and that may be repeated.
    pub(crate) fn attempt_failed(&self, error: &AcquireError) {
        self.record_error(error, WARN_AFTER);
    }

    /// Records the error of a call that has waited in vain.
    pub(crate) fn gave_up(&self, error: &AcquireError) {
        self.record_error(error, Duration::ZERO);
    }

    /// Records a request that has failed on every node.
    #[cfg(feature = "etcd")]
    pub(crate) fn request_failed(&self, nodes: &crate::types::NodeReports) {
        self.record(NO_QUORUM, &format_args!("[{nodes}]"), nodes.as_slice(), WARN_AFTER);
    }

    /// Records that a call waits for the nodes, whose `states` are not ready.
    pub(crate) fn found_unready(&self, states: &str) {
        self.record(NO_QUORUM, &format_args!("[{states}]"), &[], WARN_AFTER);
    }

    /// Returns the warning of the current outage, if servers have rejected its requests.
    #[cfg(feature = "cli")]
    pub(crate) fn rejection(&self) -> Option<String> {
        self.outage.lock().as_ref()?.rejection.clone()
    }

    /// Records that the nodes have granted a lock, or have recovered.
    pub(crate) fn end(&self) {
        *self.outage.lock() = None;
    }

    /// Records that the nodes have reported a lock as held. A server that refuses writes can still do that.
    pub(crate) fn found_held(&self) {
        let is_failing = self.outage.lock().is_some();
        if is_failing && !self.are_writes_refused() {
            self.end();
        }
    }

    fn are_writes_refused(&self) -> bool {
        let states: Vec<_> = self.nodes.iter().map(|node| node.status().state).collect();
        let voting = states.iter().filter(|state| **state == NodeState::Voting).count();
        let has_unwritable =
            states.iter().any(|state| matches!(state, NodeState::Unwritable { .. }));
        has_unwritable && voting < quorum(states.len())
    }

    fn record_error(&self, error: &AcquireError, min_duration: Duration) {
        // A call that has timed out in the client's own queue knows nothing about the nodes.
        if matches!(error, AcquireError::Contended(attempt) if attempt.nodes.iter().any(has_replied))
        {
            return self.found_held();
        }
        // A lack of headroom has its own warning.
        if let (AcquireError::NoQuorum(attempt), false) = (error, headroom::is_refusal(error)) {
            if error.count_failures(|failure| failure.error_code() == Some(ErrorCode::NoPerm)) > 0 {
                self.record_denial();
            }
            let is_overload = error.count_failures(NodeFailure::is_overload)
                >= blocking(attempt.nodes.as_slice().len());
            let reason = if is_overload { OVERLOAD } else { NO_QUORUM };
            self.record(reason, attempt, attempt.nodes.as_slice(), min_duration);
        }
    }

    /// A denial needs an operator, so it gets its own warning even if it follows a quarantine.
    fn record_denial(&self) {
        let mut outage = self.outage.lock();
        let outage = outage.get_or_insert_with(|| Outage::new(Instant::now()));
        if !mem::replace(&mut outage.is_denied, true) {
            outage.has_warned = false;
        }
    }

    fn record(
        &self,
        reason: &str,
        cause: &dyn Display,
        nodes: &[NodeReport],
        min_duration: Duration,
    ) {
        let now = Instant::now();
        let warned_at = *self.overload_warned_at.lock();
        let is_known_overload =
            warned_at.is_some_and(|at| now.duration_since(at) < OVERLOAD_WARNING_INTERVAL);
        if is_known_overload && reason == OVERLOAD {
            return;
        }
        // An overload also causes single timeouts.
        let is_part_of_it = is_known_overload && nodes.iter().any(is_slow);
        let min_duration = if is_part_of_it { WARN_AFTER } else { min_duration };

        let warning = {
            let mut outage = self.outage.lock();
            let outage = outage.get_or_insert_with(|| Outage::new(now));
            if !outage.record(now, min_duration) {
                return;
            }
            if reason == OVERLOAD {
                *self.overload_warned_at.lock() = Some(now);
            }
            let warning = format!("cannot acquire locks because {reason} {cause}");
            outage.rejection = nodes.iter().any(has_rejected).then(|| warning.clone());
            warning
        };
        tracing::warn!("{warning}");
    }
}

fn has_rejected(node: &NodeReport) -> bool {
    matches!(node.outcome, NodeOutcome::Failed(NodeFailure::Rejected { .. }))
}

fn is_slow(node: &NodeReport) -> bool {
    let NodeOutcome::Failed(failure) = &node.outcome else { return false };
    failure.is_overload() || failure.is_slow()
}

fn has_replied(node: &NodeReport) -> bool {
    matches!(node.outcome, NodeOutcome::Answered(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which failures cause a warning.
    fn warnings(failures: &[u64]) -> Vec<u64> {
        let start = Instant::now();
        let mut outage = Outage::new(start);
        let mut warns = |at: &u64| outage.record(start + Duration::from_secs(*at), WARN_AFTER);
        failures.iter().copied().filter(|at| warns(at)).collect()
    }

    #[test]
    fn only_continued_failures_cause_a_warning() {
        assert_eq!(warnings(&[0, 2, 4]), [0; 0]);
        assert_eq!(warnings(&[0, 4, 100, 104]), [0; 0]);
        assert_eq!(warnings(&[0, 4, 5, 6, 60, 65]), [5]);
        assert_eq!(warnings(&[0, 14, 3_600, 3_605]), [14, 3_605]);
    }
}
