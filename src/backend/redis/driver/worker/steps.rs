//! Passes finished steps to the admission state machine, and applies its new state.

use super::{REPLY_TIMEOUT, Worker};
use crate::{
    backend::redis::driver::{admission::Step, connection::Connection, pause::Pause},
    runtime::FutureSet,
    types::NodeFailure,
};

impl Worker {
    /// Inspects the node if it is connected.
    pub(super) fn inspect(&mut self) {
        self.writability.inspecting();
        if let Connection::Open { link, .. } = &self.connection {
            self.admission.inspect(link, REPLY_TIMEOUT);
        }
    }

    /// Handles a finished admission `step`, such as an inspection or a marker write, and starts the next one.
    /// A timeout or disconnection replaces the connection instead.
    pub(super) fn step_finished(&mut self, step: Step) {
        let Connection::Open { link, .. } = &self.connection else { return };
        let is_reply = matches!(step, Step::Inspected(_));
        match step {
            Step::Inspected(Err(NodeFailure::Timeout { .. }))
            | Step::Marked(Err(NodeFailure::Timeout { .. })) => {
                return self.retire_link();
            }
            Step::Inspected(Err(NodeFailure::Disconnected { cause }))
            | Step::Marked(Err(NodeFailure::Disconnected { cause })) => {
                return self.lose_link(&cause);
            }
            Step::Inspected(Err(failure)) => self.admission.rejected("inspected", &failure),
            Step::Marked(Err(failure)) => self.admission.rejected("written to", &failure),
            Step::Inspected(Ok(mut info)) => {
                self.writability.inspected(info.write_refusal.take());
                // This connection works, so reset the backoff and close the one that it replaced.
                self.failures = 0;
                self.retired = FutureSet::default();

                let loaded_scripts = self.admission.inspected(info);
                self.admission.proceed(link, REPLY_TIMEOUT);
                if loaded_scripts {
                    // Releases that failed with `NOSCRIPT` can run now.
                    self.pending_releases.send_again();
                }
            }
            Step::Marked(Ok(Some(marker))) => {
                self.admission.marked(&marker);
                self.admission.proceed(link, REPLY_TIMEOUT);
            }
            // The marker changed before it could be replaced.
            Step::Marked(Ok(None)) => self.admission.inspect(link, REPLY_TIMEOUT),
            Step::ProgressWritten => {
                // An inspection that came due during this write of the quarantine's progress could not
                // start, and is no longer scheduled.
                if self.admission.next_inspection().is_none() {
                    self.admission.inspect(link, REPLY_TIMEOUT);
                }
            }
            Step::FleetChanged => self.admission.fleet_changed(link, REPLY_TIMEOUT),
        }

        if is_reply {
            self.idleness.used(self.admission.now());
            self.was_slow = false;
        }
        self.send_releases();
        self.apply_admission();
    }

    /// Updates the pause, the published state and the deferred requests after an admission step.
    fn apply_admission(&mut self) {
        if self.admission.is_failing() || self.writability.is_refusing() {
            self.pause.failed(&self.common.random);
        } else if self.pending_releases.caught_up() {
            self.pause = Pause::default();
        }

        self.warn_of_replicas();
        self.publish_state();

        if !self.admission.is_rechecking() {
            self.retry_deferred();
        }
    }

    /// Warns once if the node has replicas, which are harmless until one is promoted.
    fn warn_of_replicas(&mut self) {
        if self.admission.may_be_replaced() && !self.warned_of_replicas {
            self.warned_of_replicas = true;
            tracing::warn!(
                node = %self.node.name(),
                replicas = self.admission.replicas(),
                "the node has replicas; promoting one can lose recent locks"
            );
        }
    }
}
