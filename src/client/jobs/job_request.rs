//! An operator's request to pause or run a job. Each has its own record, which needs no lock.
//!
//! # States
//!
//! | [State](RequestState) | Pause record | Trigger record |
//! |---|---|---|
//! | Open | The job is paused | A run is requested |
//! | Closed, or no record | The job is not paused | No run is requested, or a replica has taken it |
//! | Withdrawn | Not used | An operator has cancelled the request |
//!
//! # Transitions
//!
//! - To [open](JobRequest::open): an operator pauses or triggers the job.
//! - To [closed](JobRequest::close): an operator resumes the job, which closes its pause, or a
//!   replica takes an open trigger before it starts the run.
//! - To [withdrawn](JobRequest::withdraw): an operator cancels the trigger or removes the job.
//!
//! # Invariants
//!
//! 1. A replica [remembers](KnownTrigger) no open trigger, so it cannot restore one and repeat a run.
//! 2. The record that a replica restores has a higher revision than the trigger that it replaces.
//! 3. A client never withdraws a pause.
//!
//! # Revisions
//!
//! A server stores a record only if its revision exceeds the stored one.
//!
//! - A trigger counts its revisions, so of two updates of the same record, only one succeeds.
//! - The revision of a pause is [at least the time](JobRequest::stamped) of its write. It therefore
//!   also orders an update after those that the servers have lost, and that replicas
//!   [remember](KnownPause).

use crate::types::{record::Record, skew::is_plausible};

/// A run that no replica has started after this many milliseconds is dropped.
const TRIGGER_LIFETIME_MS: u64 = 24 * 3_600_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RequestState {
    Open,
    #[default]
    Closed,
    /// Differs from `Closed` so that a replica cannot mistake a withdrawal for its own update.
    Withdrawn,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct JobRequest {
    pub(crate) state: RequestState,
    /// When the request entered its state.
    pub(crate) unix_ms: u64,
    revision: u64,
}

impl JobRequest {
    pub(crate) fn parse(record: Option<Record>) -> Self {
        let Record { revision, details, .. } = record.unwrap_or_default();
        let (state, time) = details.split_once('=').unwrap_or_default();
        let state = match state {
            "opened" => RequestState::Open,
            "withdrawn" => RequestState::Withdrawn,
            _ => RequestState::Closed,
        };
        Self { state, unix_ms: time.parse().unwrap_or(0), revision }
    }

    /// The record has no time field, so its revision orders it. Among copies of one revision, a
    /// withdrawal sorts last, and so prevails over a replica's attempt to take the request.
    pub(crate) fn record(self) -> Record {
        let state = match self.state {
            RequestState::Open => "opened",
            RequestState::Closed => "closed",
            RequestState::Withdrawn => "withdrawn",
        };
        let details = format!("{state}={}", self.unix_ms);
        Record { revision: self.revision, details, ..Record::default() }
    }

    /// Returns the request that replaces this one.
    pub(crate) fn update(self, state: RequestState, unix_ms: u64) -> Self {
        Self { state, unix_ms, revision: self.revision.saturating_add(1) }
    }

    pub(crate) fn open(self, unix_ms: u64) -> Self {
        self.update(RequestState::Open, unix_ms)
    }

    pub(crate) fn close(self, unix_ms: u64) -> Self {
        self.update(RequestState::Closed, unix_ms)
    }

    pub(crate) fn withdraw(self, unix_ms: u64) -> Self {
        self.update(RequestState::Withdrawn, unix_ms)
    }

    pub(crate) fn is_open(self) -> bool {
        self.state == RequestState::Open
    }

    pub(crate) fn is_withdrawn(self) -> bool {
        self.state == RequestState::Withdrawn
    }

    /// Raises the revision to the current time.
    pub(crate) fn stamped(self, now: u64) -> Self {
        Self { revision: self.revision.max(now), ..self }
    }

    /// Whether a requested run should still start.
    pub(crate) fn is_pending(self, now: u64) -> bool {
        self.is_open() && now.saturating_sub(self.unix_ms) < TRIGGER_LIFETIME_MS
    }

    /// Whether `stored` has taken this update's place, before or after it was written.
    pub(crate) fn is_overtaken_by(self, stored: Self) -> bool {
        stored != self && stored.revision >= self.revision
    }

    /// Whether this update precedes `other`. Their times cannot tell, because clocks differ.
    pub(crate) fn precedes(self, other: Self) -> bool {
        self.revision < other.revision
    }

    /// When a pause record was written. A stored revision can be a counter instead of a timestamp.
    fn written_at(self) -> u64 {
        self.revision.max(self.unix_ms)
    }
}

/// The latest pause or resumption that a replica has read.
#[derive(Debug, Default)]
pub(crate) struct KnownPause {
    latest: JobRequest,
    /// A time by which `latest` had been written, even if its writer's clock was ahead.
    written_by: u64,
}

impl KnownPause {
    /// Merges the `stored` record into what this replica knows, and returns the state that applies.
    /// If that is not `stored`, the servers have lost it.
    pub(crate) fn merge(&mut self, stored: JobRequest, now: u64) -> JobRequest {
        let known = self.latest;

        // Revisions order the records. After a loss, however, an older client or a corrected clock
        // produces a lower revision, so the time of the write counts too.
        let written_at = stored.written_at();
        let was_written_later = written_at > self.written_by && is_plausible(written_at, now);
        let supersedes_known = stored.revision >= known.revision || was_written_later;

        if stored != known && supersedes_known {
            // If the servers had lost the pause, `resume` kept the time of the older record, so the
            // occurrences during the pause would become due. Date the resumption by its revision,
            // which is normally a timestamp.
            let is_resumption = known.is_open() && !stored.is_open();
            let has_missed_pause = is_resumption && stored.unix_ms < known.unix_ms;
            if has_missed_pause {
                let resumed_at = stored.revision.min(now);
                self.latest = stored.close(resumed_at);
            } else {
                self.latest = stored;
            }
            self.written_by = self.latest.written_at();
        }

        self.written_by = self.written_by.min(now);
        self.latest
    }
}

/// The latest start or withdrawal of a requested run that a replica has read.
#[derive(Debug, Default)]
pub(crate) struct KnownTrigger {
    closed: JobRequest,
    /// A time by which `closed` had been written, even if its writer's clock was ahead.
    closed_by: u64,
}

impl KnownTrigger {
    /// Returns the state that applies. If that is not `stored`, the servers have reopened a request.
    pub(crate) fn merge(&mut self, stored: JobRequest, now: u64) -> JobRequest {
        debug_assert!(!self.closed.is_open(), "a replica remembers no open trigger");
        self.closed_by = self.closed_by.min(now);

        // A record is outdated if it is older than the known closing by both revision and time. The
        // revision alone is not enough, because it starts over after a loss.
        let has_lower_revision = stored.precedes(self.closed);
        let predates_closing = stored.unix_ms <= self.closed_by;
        let is_outdated = has_lower_revision && predates_closing;
        if stored.is_open() {
            // An outdated request has already been started or withdrawn.
            return if is_outdated { self.closed } else { stored };
        }

        // Remember the latest record that closed a request.
        if !is_outdated && stored != self.closed {
            self.closed = stored;
            self.closed_by = stored.unix_ms.min(now);
        }
        stored
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn request(text: &str) -> JobRequest {
        JobRequest::parse(Some(Record::parse(&format!("writer - 0 {text}"), Duration::MAX)))
    }

    #[test]
    fn replica_keeps_a_lost_pause_record_but_accepts_every_later_one() {
        let (paused, ahead) = ("1000 opened=1000", "9000000 opened=9000000");
        for (known, stored, expected) in [
            (paused, "", paused),
            (paused, "900 closed=900", paused),
            ("1000 closed=1000", "900 opened=900", "1000 closed=1000"),
            (paused, "2500 closed=2500", "2500 closed=2500"),
            // The resumption followed the loss.
            (paused, "2500 closed=0", "2501 closed=2500"),
            // Revisions that are counters.
            ("1000 closed=1000", "1 opened=2500", "1 opened=2500"),
            ("1 opened=1000", "2 closed=1001", "2 closed=1001"),
            // The clock was ahead.
            (ahead, "2500 closed=0", "2501 closed=2500"),
            (ahead, "8999999 closed=900", ahead),
        ] {
            let mut pause = KnownPause::default();
            pause.merge(request(known), 2_000);
            assert_eq!(pause.merge(request(stored), 3_000), request(expected), "{known}; {stored}");
        }
    }

    #[test]
    fn replica_closes_a_reopened_request_but_accepts_every_new_one() {
        let (withdrawn, ahead) = ("4 withdrawn=1000", "4 closed=9000000");
        for (known, stored, expected) in [
            (withdrawn, "3 opened=900", withdrawn),
            (withdrawn, "1 opened=500", withdrawn),
            (withdrawn, "2 closed=600", "2 closed=600"),
            // The operator's clock is behind.
            (withdrawn, "5 opened=900", "5 opened=900"),
            // The request followed the loss.
            (withdrawn, "1 opened=2500", "1 opened=2500"),
            (ahead, "1 opened=2500", "1 opened=2500"),
        ] {
            let mut trigger = KnownTrigger::default();
            trigger.merge(request(known), 2_000);
            trigger.merge(request(""), 2_200);
            assert_eq!(trigger.merge(request(stored), 3_000), request(expected), "{stored}");
        }
    }

    #[test]
    fn withdrawal_prevails_over_a_copy_that_was_written_later() {
        let open = request("1 opened=5");
        let taken = Record { remaining: Duration::MAX, ..open.close(9).record() };
        let newest = open.withdraw(9).record().max(taken);
        assert_eq!(JobRequest::parse(Some(newest)), request("2 withdrawn=9"));
        assert_ne!(open.withdraw(9), open.close(9));
    }
}
