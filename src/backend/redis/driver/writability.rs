//! Tracks whether a node refuses writes, from inspections and from the replies to lock requests.
//!
//! This only affects the published state. Admission, quarantine and reclaiming do not depend on it, and requests are
//! still sent, so a stale observation never costs a lock.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    backend::{
        redis::{link::write_refusal, protocol::Operation},
        status::NodeState,
    },
    runtime::due_after,
    types::{Answer, NodeFailure, Outcome},
};

/// How often a node is inspected while it refuses writes.
const INSPECT_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct Writability {
    /// The reason for the refusal, and when to inspect the node again.
    refusal: Option<(&'static str, Instant)>,
}

impl Writability {
    /// Records the result of an inspection.
    pub(super) fn inspected(&mut self, refusal: Option<&'static str>) {
        self.refusal = refusal.map(|why| (why, due_after(INSPECT_INTERVAL)));
    }

    /// Records the outcome of a lock request, and returns whether the state changed. Only a new lock shows a recovery,
    /// because a full server still renews.
    pub(super) fn answered(&mut self, operation: &Operation, outcome: &Outcome) -> bool {
        let was_refusing = self.refusal.is_some();
        match (operation, outcome) {
            (Operation::Acquire { .. }, Ok(Answer::Done | Answer::Counted(_))) => {
                self.refusal = None;
            }
            (_, Err(failure)) => self.failed(failure),
            _ => {}
        }
        self.refusal.is_some() != was_refusing
    }

    /// Records a failed request or release.
    pub(super) fn failed(&mut self, failure: &NodeFailure) {
        if self.refusal.is_none() {
            self.inspected(write_refusal::explain(failure));
        }
    }

    pub(super) fn is_refusing(&self) -> bool {
        self.refusal.is_some()
    }

    pub(super) fn next_inspection(&self) -> Option<Instant> {
        self.refusal.map(|(_, at)| at)
    }

    /// Schedules the next inspection, in case the one that starts now fails.
    pub(super) fn inspecting(&mut self) {
        self.inspected(self.refusal.map(|(why, _)| why));
    }

    /// Returns the state that replaces voting or quarantine while the node refuses writes.
    pub(super) fn state(&self) -> Option<NodeState> {
        self.refusal.map(|(why, _)| NodeState::Unwritable { why: why.to_owned() })
    }
}
