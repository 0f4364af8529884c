//! Names the event that may have cost a node its locks, for the log. No verdict depends on this.
//!
//! A `run_id` identifies a server process, and a `failover_epoch` numbers the failovers of Sentinel or a Cluster.

use crate::backend::redis::{protocol::MarkState, safety::admission::Observation};

impl Observation {
    /// Returns the sign of data loss that is new since the previous observation, if any.
    pub(super) fn sign_of_data_loss(&self, before: Option<&Self>) -> Option<&'static str> {
        let Some(before) = before else {
            let is_stale = self.marker.as_ref()?.run_id != self.info.run_id;
            return is_stale
                .then_some("restart or failover: the marker names another server process");
        };

        if let (Some(then), Some(now)) = (&before.info.failover_epoch, &self.info.failover_epoch)
            && !then.continues_in(now)
        {
            return Some("restart or failover: the master has a new epoch");
        }
        if before.info.run_id != self.info.run_id {
            return Some("restart or replacement: the server has a new run_id");
        }
        // The remaining signs are in the marker, which is not read while the server loads its data.
        if self.info.is_loading {
            return None;
        }

        let old = before.marker.as_ref()?;
        let Some(new) = &self.marker else {
            return Some("flush or eviction: the marker vanished without a restart");
        };
        let has_quarantine_begun =
            old.state == MarkState::Admitted && new.state == MarkState::Waiting;
        let is_same_master = old.run_id == new.run_id && old.failover_epoch == new.failover_epoch;
        if has_quarantine_begun && is_same_master {
            return Some("flush, eviction or fleet reset: a quarantine began without a restart");
        }
        None
    }
}
