//! Publishes node states to their receivers, the metrics and the log.

use std::sync::{Arc, atomic::AtomicUsize};

use super::{
    limits::capacity::InFlight,
    status::{Cause, NodeState, Snapshot, StatusReceiver},
    telemetry::metrics,
};
use crate::{runtime::watch, types::NodeName};

/// Dropping it publishes [`NodeState::ShutDown`], also when its runtime ends.
#[derive(Debug)]
pub(crate) struct StatusSender {
    name: NodeName,
    pub(super) in_flight: Arc<InFlight>,
    snapshot: watch::Sender<Snapshot>,
}

impl StatusSender {
    pub(super) fn new(
        name: NodeName,
        in_flight: Arc<InFlight>,
        max_in_flight: usize,
        pending_count: Arc<AtomicUsize>,
    ) -> (Self, StatusReceiver) {
        let (sender, snapshot) = watch::channel(Snapshot::new());
        (
            Self { name: name.clone(), in_flight: Arc::clone(&in_flight), snapshot: sender },
            StatusReceiver { name, in_flight, max_in_flight, pending_count, snapshot },
        )
    }

    pub(crate) fn publish(&self, to: &NodeState) {
        let replicas = self.snapshot.borrow().replicas;
        self.publish_with(to, None, replicas, false);
    }

    /// Publishes a new snapshot if anything has changed. Only a change of state is counted and
    /// logged.
    ///
    /// The snapshot consists of the node's new state `to`, and of these details:
    ///
    /// - `cause` is set if callers must distinguish the cause of the state.
    /// - `replicas` is the number of replicas that are attached to the node.
    /// - `is_opening` queues requests instead of rejecting them, because the node should be
    ///   available shortly.
    pub(crate) fn publish_with(
        &self,
        to: &NodeState,
        cause: Option<Cause>,
        replicas: u32,
        is_opening: bool,
    ) {
        let Some(next) = self.snapshot.borrow().then(to, cause, replicas, is_opening) else {
            // The current snapshot already has these values.
            return;
        };
        let from = self.snapshot.send_replace(next).state;
        if from == *to {
            return;
        }

        metrics::node(self.name.as_str(), &from, to);

        // A quarantine that only has a new end time is not logged again.
        let is_countdown = matches!(
            (&from, to),
            (NodeState::Quarantined { why: old, .. }, NodeState::Quarantined { why, .. }) if old == why
        );
        if !is_countdown && *to != NodeState::ShutDown {
            // The countdown and the cause of a quarantine that has ended would only mislead.
            let was_quarantined = matches!(from, NodeState::Quarantined { .. });
            let from = if was_quarantined { "quarantined".to_owned() } else { from.to_string() };
            tracing::info!(node = %self.name, %from, %to, "node changed state");
        }
    }
}

impl Drop for StatusSender {
    fn drop(&mut self) {
        self.publish(&NodeState::ShutDown);
    }
}
