//! Reports to the `metrics` crate. Without the `metrics` feature, every call is a no-op.
//! `docs/operations.md` describes the metrics.

pub(crate) use recorder::{
    Held, Labels, Waiting, describe, job_ran, job_registered, job_skipped, job_succeeded, node,
};

/// Why a lock was lost.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reason {
    /// The lock was not renewed in time.
    Expired,
    /// The lock's key is gone; on Redis, from a majority of nodes.
    Gone,
    /// The `Locker` was shut down.
    ShutDown,
}

#[cfg(feature = "metrics")]
mod recorder {
    use std::{
        collections::BTreeSet,
        sync::atomic::{AtomicU8, Ordering},
        time::Duration,
    };

    use metrics::{
        Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
    };
    use tokio::time::Instant;

    use super::Reason;
    use crate::{backend::status::NodeState, runtime::Mutex, types::AcquireError};

    const MAX_LABELS: usize = 1_000;

    const ACQUIRE_SECONDS: &str = "quorumlock_acquire_seconds";
    const WAITERS: &str = "quorumlock_waiters";
    const HELD: &str = "quorumlock_held";
    const HELD_SECONDS: &str = "quorumlock_held_seconds";
    const LOST: &str = "quorumlock_lost_total";
    const NODE: &str = "quorumlock_node";
    const JOB_RUNS: &str = "quorumlock_job_runs_total";
    const JOB_SECONDS: &str = "quorumlock_job_seconds";
    const JOB_LAST_SUCCESS: &str = "quorumlock_job_last_success_timestamp_seconds";

    pub(crate) fn describe() {
        describe_histogram!(ACQUIRE_SECONDS, Unit::Seconds, "Duration of lock acquisitions");
        describe_gauge!(WAITERS, "Acquisitions in progress");
        describe_gauge!(HELD, "Locks currently held");
        describe_histogram!(HELD_SECONDS, Unit::Seconds, "How long locks were held");
        describe_counter!(LOST, "Locks that were lost");
        describe_gauge!(NODE, "How many clients see the node in this state");
        describe_counter!(JOB_RUNS, "Attempts and skipped occurrences of scheduled jobs");
        describe_histogram!(JOB_SECONDS, Unit::Seconds, "Duration of scheduled jobs");
        describe_gauge!(
            JOB_LAST_SUCCESS,
            Unit::Seconds,
            "Unix time of a job's last success on this replica"
        );
    }

    /// The label is `name`, because Prometheus reserves `job` for the scrape target.
    fn job_runs(name: &str, outcome: &'static str, count: u64) {
        counter!(JOB_RUNS, "name" => name.to_owned(), "outcome" => outcome).increment(count);
    }

    /// Starts the counters at zero, so that `increase` detects the first failure.
    pub(crate) fn job_registered(name: &str) {
        for outcome in ["succeeded", "unconfirmed", "failed", "lost", "skipped"] {
            job_runs(name, outcome, 0);
        }
    }

    pub(crate) fn job_skipped(name: &str, count: u64) {
        job_runs(name, "skipped", count);
    }

    pub(crate) fn job_ran(name: &str, outcome: &'static str, took: Duration) {
        job_runs(name, outcome, 1);
        histogram!(JOB_SECONDS, "name" => name.to_owned()).record(took);
    }

    pub(crate) fn job_succeeded(name: &str, unix_ms: u64) {
        gauge!(JOB_LAST_SUCCESS, "name" => name.to_owned()).set(Duration::from_millis(unix_ms));
    }

    /// The values of the `lock` label that a client has used, until there are too many.
    #[derive(Debug, Default)]
    pub(crate) struct Labels(Mutex<BTreeSet<Box<str>>>);

    impl Labels {
        /// Warns once if the number of values suggests that they contain IDs.
        pub(crate) fn count(&self, label: &str) {
            let mut seen = self.0.lock();
            if seen.len() > MAX_LABELS || seen.contains(label) {
                return;
            }
            seen.insert(label.into());
            let is_too_many = seen.len() > MAX_LABELS;
            drop(seen);

            if is_too_many {
                tracing::warn!(
                    label,
                    "the `lock` label of the metrics has over {MAX_LABELS} values, and each adds \
                     series that are never removed; begin each name with a fixed prefix and a colon, as \
                     in \"orders:tenant-17\", and rename a lock only while no client uses its old name"
                );
            }
        }
    }

    /// Records a node's change of state.
    pub(crate) fn node(node: &str, from: &NodeState, to: &NodeState) {
        for (state, change) in [(from, -1.0), (to, 1.0)] {
            let label = match state {
                NodeState::Connecting | NodeState::ShutDown => continue,
                NodeState::Joining => "joining",
                NodeState::Voting => "voting",
                NodeState::CatchingUp => "catchingup",
                NodeState::Quarantined { .. } => "quarantined",
                NodeState::Refused { .. } => "refused",
                NodeState::Unwritable { .. } => "unwritable",
                NodeState::Unresponsive => "unresponsive",
                NodeState::Unreachable { .. } => "unreachable",
            };
            gauge!(NODE, "node" => node.to_owned(), "state" => label).increment(change);
        }
    }

    /// Tracks an acquisition. Dropping it without calling `ended` records a cancellation.
    #[derive(Debug)]
    pub(crate) struct Waiting {
        kind: String,
        since: Instant,
        outcome: Option<&'static str>,
    }

    impl Waiting {
        pub(crate) fn new(label: &str) -> Self {
            let kind = label.to_owned();
            gauge!(WAITERS, "lock" => kind.clone()).increment(1.0);
            Self { kind, since: Instant::now(), outcome: Some("cancelled") }
        }

        pub(crate) fn ended<T>(mut self, result: &Result<T, AcquireError>) {
            self.outcome = Some(match result {
                Ok(_) => "granted",
                Err(AcquireError::Contended(_)) => "held",
                Err(error) if error.is_overloaded() => "overloaded",
                Err(AcquireError::NoQuorum(_)) => "no_quorum",
                Err(_) => "failed",
            });
        }

        /// Another call has found the lock held.
        pub(crate) fn skipped(mut self) {
            self.outcome = Some("held");
        }

        /// The acquisition that follows records the outcome.
        pub(crate) fn continued(mut self) {
            self.outcome = None;
        }
    }

    impl Drop for Waiting {
        fn drop(&mut self) {
            gauge!(WAITERS, "lock" => self.kind.clone()).decrement(1.0);
            let Some(outcome) = self.outcome else { return };
            let took = self.since.elapsed().as_secs_f64();
            histogram!(ACQUIRE_SECONDS, "lock" => self.kind.clone(), "outcome" => outcome)
                .record(took);
        }
    }

    /// Tracks a held lock until it is released or lost.
    #[derive(Debug)]
    pub(crate) struct Held {
        kind: String,
        since: Instant,
        state: AtomicU8,
    }

    fn count_lost(kind: &str, reason: Reason, count: u64) {
        let reason = match reason {
            Reason::Expired => "expired",
            Reason::Gone => "gone",
            Reason::ShutDown => "shutdown",
        };
        counter!(LOST, "lock" => kind.to_owned(), "reason" => reason).increment(count);
    }

    const IS_HELD: u8 = 0;
    const HAS_ENDED: u8 = 1;
    const IS_LOST: u8 = 2;

    impl Held {
        pub(crate) fn new(label: &str) -> Self {
            let kind = label.to_owned();
            gauge!(HELD, "lock" => kind.clone()).increment(1.0);
            // Starts the counters at zero, so that `increase` detects the first loss.
            for reason in [Reason::Expired, Reason::Gone, Reason::ShutDown] {
                count_lost(&kind, reason, 0);
            }
            Self { kind, since: Instant::now(), state: AtomicU8::new(IS_HELD) }
        }

        /// Records the release.
        pub(crate) fn end(&self) {
            if self.state.fetch_max(HAS_ENDED, Ordering::Relaxed) == IS_HELD {
                self.finish();
            }
        }

        /// Records the loss, which may be detected after `end`.
        pub(crate) fn lost(&self, reason: Reason) {
            let before = self.state.fetch_max(IS_LOST, Ordering::Relaxed);
            if before != IS_LOST {
                count_lost(&self.kind, reason, 1);
            }
            if before == IS_HELD {
                self.finish();
            }
        }

        fn finish(&self) {
            gauge!(HELD, "lock" => self.kind.clone()).decrement(1.0);
            let held = self.since.elapsed().as_secs_f64();
            histogram!(HELD_SECONDS, "lock" => self.kind.clone()).record(held);
        }
    }
}

#[cfg(not(feature = "metrics"))]
#[expect(clippy::unused_self, reason = "same signatures as with the feature")]
mod recorder {
    use super::Reason;
    use crate::types::AcquireError;

    pub(crate) fn describe() {}
    pub(crate) fn job_registered(_: &str) {}
    pub(crate) fn job_skipped(_: &str, _: u64) {}
    pub(crate) fn job_ran(_: &str, _: &str, _: std::time::Duration) {}
    pub(crate) fn job_succeeded(_: &str, _: u64) {}
    pub(crate) fn node<T>(_: &str, _: &T, _: &T) {}

    #[derive(Debug, Default)]
    pub(crate) struct Labels;

    impl Labels {
        pub(crate) fn count(&self, _: &str) {}
    }

    pub(crate) struct Waiting;

    impl Waiting {
        pub(crate) fn new(_: &str) -> Self {
            Self
        }

        pub(crate) fn ended<T>(self, _: &Result<T, AcquireError>) {}

        pub(crate) fn skipped(self) {}

        pub(crate) fn continued(self) {}
    }

    #[derive(Debug)]
    pub(crate) struct Held;

    impl Held {
        pub(crate) fn new(_: &str) -> Self {
            Self
        }

        pub(crate) fn end(&self) {}
        pub(crate) fn lost(&self, _: Reason) {}
    }
}
