//! The causes of an outage, for the CLI's own reports.

use crate::{
    backend::{
        status::{Cause, NodeState},
        telemetry::node_outages::{NodeOutages, Tolerance},
    },
    client::locker::Locker,
};

impl Locker {
    /// Subscribes to the nodes' outages that last for more than 5 s.
    #[doc(hidden)]
    #[must_use]
    pub fn node_outages(&self) -> NodeOutages {
        NodeOutages::new(self.backend.nodes().into_iter().cloned().collect(), Tolerance::BriefFault)
    }

    /// Returns the warning of a current outage in which servers reject the acquisitions.
    #[doc(hidden)]
    #[must_use]
    pub fn rejection(&self) -> Option<String> {
        self.backend.outage_log().rejection()
    }

    /// Returns whether a node is quarantined, and the quarantines will end by themselves.
    #[doc(hidden)]
    #[must_use]
    pub fn has_ending_quarantine(&self) -> bool {
        let mut is_quarantined = false;
        for node in self.backend.nodes() {
            let status = node.status();
            if status.cause == Some(Cause::OtherName) {
                return false;
            }
            is_quarantined |= matches!(status.state, NodeState::Quarantined { until: Some(_), .. });
        }
        is_quarantined
    }
}
