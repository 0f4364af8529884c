//! Logs each risk that an inspection reveals, once per node.

use std::time::Duration;

use super::timing::MAX_CLOCK_OFFSET;
use crate::backend::redis::{protocol::Inspection, safety::admission::Refusal};

#[derive(Debug, Default)]
pub(super) struct Warnings {
    warned_of_clocks: bool,
    warned_of_eviction: bool,
    warned_of_other_list: bool,
}

impl Warnings {
    /// `unix_ms` is the client's wall clock.
    pub(super) fn inspected(&mut self, info: &Inspection, unix_ms: u64) {
        self.warn_of_clocks(info, unix_ms);
        self.warn_of_eviction(info);
    }

    /// Warns if the node belongs to another list, although this client's fleet is in use.
    pub(super) fn refused(&mut self, node: &str, refusal: &Refusal) {
        let Refusal::OtherMembers(members) = refusal else { return };
        if !self.warned_of_other_list {
            self.warned_of_other_list = true;
            tracing::warn!(
                node,
                other_list = members,
                "the node belongs to a different node list, so a lock can get two holders; stop the clients of that list, and see \"Changing the list of nodes\" in docs/operations.md"
            );
        }
    }

    fn warn_of_clocks(&mut self, info: &Inspection, unix_ms: u64) {
        let Some(theirs) = info.unix_ms else { return };
        let apart = Duration::from_millis(theirs.abs_diff(unix_ms));
        if apart > MAX_CLOCK_OFFSET && !self.warned_of_clocks {
            self.warned_of_clocks = true;
            tracing::warn!(
                run_id = %info.run_id,
                ?apart,
                "the node's clock differs from this host's, so fencing tokens may decrease after a total data loss; synchronize the clocks"
            );
        }
    }

    fn warn_of_eviction(&mut self, info: &Inspection) {
        let Some(problem) = info.eviction_problem(info.mirror.is_some()) else { return };
        if !self.warned_of_eviction {
            self.warned_of_eviction = true;
            tracing::warn!(
                run_id = %info.run_id,
                policy = info.eviction,
                "the node {problem}"
            );
        }
    }
}
