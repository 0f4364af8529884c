//! Stores the progress of a quarantine on its node, so that later clients do not start over.
//!
//! 1. A client that has observed a waiting marker adds a *date* to it, unless an earlier one is
//!    there. The marker follows every lost grant, so the date does too.
//! 2. The date is an upper bound on the node's clock, so a paused client cannot backdate it.
//! 3. A client that [first observes](Observation::new) the marker credits the age of its date. It
//!    measures the rest of the quarantine with its own clock.
//!
//! The time before the marker never counts, because a standby that was started from a backup looks
//! like a server that restarted long ago.
//!
//! Some servers reveal no time or no usable `run_id`. Clients add up their own waiting time in the
//! `waited` key of such a server, so its quarantine only elapses while a client is connected.

use std::time::Duration;

use super::Observation;
use crate::{
    backend::redis::protocol::{Marker, marker::waited},
    runtime::Moment,
    types::{ClockDrift, millis},
};

/// How far the `waited` key may lag before it is rewritten.
const MAX_RECORD_LAG: Duration = Duration::from_millis(100);

/// A write that stores the progress of a quarantine.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The dated marker, which replaces the observed one.
    Date(Box<Marker>),
    /// The value of the `waited` key.
    Waited(String),
}

impl Observation {
    /// Returns the write that is due on this quarantined node, if any.
    pub(crate) fn progress(&self, now: Moment, drift: ClockDrift) -> Option<Progress> {
        let marker = self.marker.as_ref()?;
        let Some(reading_ms) = self.info.process_time_ms() else {
            return self.waited_record(marker, now);
        };

        let reading_age = now.since(self.requested_at);
        let max_advance = reading_age.saturating_add(drift.over(reading_age));
        let date_ms = reading_ms.saturating_add(millis(max_advance));

        // A later date is replaced, for example after the node's clock was set back.
        if marker.since_ms().is_some_and(|since_ms| since_ms <= date_ms) {
            return None;
        }
        Some(Progress::Date(Box::new(marker.clone().with_since_ms(date_ms))))
    }

    fn waited_record(&self, marker: &Marker, now: Moment) -> Option<Progress> {
        let waited = self.waited_by(now);
        if waited.saturating_sub(self.info.waited) < MAX_RECORD_LAG {
            return None;
        }
        Some(Progress::Waited(waited::text(&marker.id, &self.info.run_id, waited)))
    }
}
