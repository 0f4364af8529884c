//! The history of a scheduled job, and the decisions that depend on it. Times are milliseconds
//! since the Unix epoch.
//!
//! The history lists every schedule that may be in use, because two run side by side during a
//! rollout. A schedule that [starts a run](History::start) removes the others, so that a rollback
//! counts as a new schedule. Replicas that are still running restore their own entries.

mod format;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, time::Duration};

use super::{
    job_status::{JobOutcome, JobRun},
    schedule::{Occurrence, Schedule, system_time},
};
use crate::types::{options::millis, skew::is_plausible};

/// Bounds the size of the record.
const MAX_SCHEDULES: usize = 4;
const MAX_LAST_ATTEMPTS: usize = 16;
const MAX_ERROR_CHARS: usize = 256;
/// A schedule is probably not in use if no replica has handled its next occurrence for this long.
const OVERDUE_AFTER_MS: u64 = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// The latest occurrence that was started or skipped.
    latest: Option<u64>,
    /// How often it was started. Zero means that it was skipped.
    starts: u32,
    revision: u64,
    /// In the order of their latest deployment.
    schedules: Vec<Deployment>,
    /// Whether `latest` was written by a client that does not identify its schedule.
    is_legacy: bool,
    /// The latest occurrence that succeeded. Until `next`, it has a completion record.
    success: Option<Occurrence>,
    run: Option<JobRun>,
    pub(crate) error: Option<String>,
    /// Set until the next holder of the lock has decided on the failed occurrence.
    pub(crate) retry: Option<Retry>,
    /// When the replicas that pause before their last attempt at `latest` will make it. Only the
    /// status reads this.
    last_attempts: BTreeSet<u64>,
    /// Whether the job was removed after `latest`.
    was_removed: bool,
}

/// The end of the backoff after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Retry {
    pub(crate) due: u64,
    /// Whether the replica that failed has used all its attempts or pauses before its last one, so
    /// that only another can retry.
    pub(crate) needs_standby: bool,
}

/// A schedule that a replica uses for the job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Deployment {
    /// The schedule's identity.
    pub(crate) text: String,
    /// When it was first seen.
    pub(crate) since: u64,
    /// Its first occurrence that no replica has handled.
    pub(crate) next: u64,
}

/// What to do with an occurrence that has no completion record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Start,
    /// It is too late for a first attempt.
    Skip,
    /// The replicas have used all their attempts.
    GiveUp,
    /// It is not due, or has been handled.
    Ignore,
}

impl History {
    /// Adds or updates a replica's schedule, and returns when that schedule was first seen.
    ///
    /// Only a replica that has just started makes its schedule the latest one, so that running
    /// replicas with different schedules leave each other's entries alone.
    pub(crate) fn register(&mut self, mut own: Deployment, is_starting: bool) -> u64 {
        let position = self.schedules.iter().position(|known| known.text == own.text);
        if let Some(index) = position {
            let known = self.schedules.remove(index);
            own.since = own.since.min(known.since);
        } else if self.is_legacy {
            own.since = 0;
        } else if self.schedules.len() >= MAX_SCHEDULES {
            self.schedules.remove(0);
        }

        let since = own.since;
        let index = if is_starting {
            self.schedules.len()
        } else if let Some(index) = position {
            index
        } else {
            // A restored entry follows the schedules that were seen before it.
            self.schedules.iter().take_while(|known| known.since < since).count()
        };
        self.schedules.insert(index, own);
        since
    }

    pub(crate) fn lists(&self, schedule: &str) -> bool {
        self.schedules.iter().any(|known| known.text == schedule)
    }

    /// Returns the next occurrence of any schedule other than `own`.
    pub(crate) fn next_of_others(&self, own: &str) -> Option<u64> {
        self.schedules.iter().filter(|known| known.text != own).map(|known| known.next).min()
    }

    /// Returns another schedule if it has removed `own` by starting a run.
    pub(crate) fn displaced_by(&self, own: &str) -> Option<&Deployment> {
        if self.starts == 0 || self.lists(own) { None } else { self.schedules.first() }
    }

    /// Accounts for the previous holder of the lock, which may not have recorded its outcome.
    /// `completed` is an occurrence that has a completion record.
    pub(crate) fn reconcile(&mut self, completed: Option<u64>, now: u64) {
        self.retry = None;

        // A completion record that is newer than the latest success shows that the holder succeeded.
        let mut outcome = JobOutcome::Interrupted;
        if let Some(at) = completed {
            let is_unrecorded = self.success.is_none_or(|known| known.at < at);
            if is_unrecorded {
                self.success = Some(Occurrence { at, next: now });
                self.error = None;
                outcome = JobOutcome::Succeeded;
            }
        }

        // This replica has the lock, so a run that is still open has ended.
        if let Some(run) = &mut self.run
            && run.outcome == JobOutcome::Running
        {
            run.outcome = outcome;
        }
    }

    /// Decides whether to run the job for its scheduled time `at`. That occurrence is only due until
    /// the `next` one, and not at all if it precedes `earliest`, which is when the schedule was
    /// first registered or the job was last resumed.
    ///
    /// The caller has found no *completion record* for it, which is the expiring entry that a
    /// successful run leaves. `Skip` means that it is too late for a first attempt, whereas `Ignore`
    /// means that the occurrence is not due or has been handled.
    pub(crate) fn decide(
        &self,
        schedule: &Schedule,
        Occurrence { at, next }: Occurrence,
        earliest: u64,
        now: u64,
    ) -> Decision {
        if now >= next || at < earliest || self.success_prevents_rerun(at, now) {
            return Decision::Ignore;
        }

        // `latest` is the last occurrence that was handled. It has zero `starts` if it was skipped.
        let is_latest = self.latest == Some(at);
        let is_retry = is_latest && self.starts > 0;
        if is_retry {
            let has_attempts_left = self.starts < schedule.max_starts();
            return if has_attempts_left { Decision::Start } else { Decision::GiveUp };
        }

        if self.has_handled_later_than(Occurrence { at, next }, now) {
            return Decision::Ignore;
        }

        if schedule.can_catch_up(Occurrence { at, next }, now) {
            return Decision::Start;
        }

        let is_already_skipped = is_latest && self.starts == 0;
        if is_already_skipped { Decision::Ignore } else { Decision::Skip }
    }

    pub(crate) fn has_succeeded(&self, at: u64) -> bool {
        self.success.is_some_and(|done| done.at == at)
    }

    /// Whether the latest attempt at the occurrence `at` has no outcome yet.
    pub(crate) fn has_open_attempt(&self, at: u64) -> bool {
        let is_running = self.run.as_ref().is_some_and(|run| run.outcome == JobOutcome::Running);
        is_running && self.latest == Some(at)
    }

    /// Whether the occurrence `at` has started once, and has no outcome yet.
    pub(crate) fn is_in_first_attempt(&self, at: u64) -> bool {
        self.has_open_attempt(at) && self.starts == 1
    }

    /// Whether the occurrence `at` has succeeded, and its completion record may have expired since.
    ///
    /// That record lasts at least until the success's own `next` time. If it is missing before then,
    /// it counts as deleted to make the job run again.
    fn success_prevents_rerun(&self, at: u64, now: u64) -> bool {
        self.success.is_some_and(|done| done.at == at && now >= done.next)
    }

    /// Whether another schedule, or a replica whose clock is ahead, has handled a later occurrence.
    fn has_handled_later_than(&self, Occurrence { at, next }: Occurrence, now: u64) -> bool {
        let Some(latest) = self.latest else { return false };

        // A time far in the future comes from a wrong clock, and must not block the job.
        let is_credible = latest < next || is_plausible(latest, now);
        at < latest && is_credible
    }

    /// Records the backoff after a failure, unless no replica may retry the occurrence after it.
    pub(crate) fn plan_retry(&mut self, schedule: &Schedule, occurrence: Occurrence, retry: Retry) {
        let may_retry = retry.due < occurrence.next && self.starts < schedule.max_starts();
        self.retry = may_retry.then_some(retry);
        if !may_retry {
            self.last_attempts.clear();
        }
    }

    pub(crate) fn has_planned_retry(&self) -> bool {
        self.retry.is_some()
    }

    /// Records that a replica pauses until `due` before its last attempt. Keeps the earliest times.
    pub(crate) fn expect_last_attempt(&mut self, due: u64) {
        self.last_attempts.insert(due);
        if self.last_attempts.len() > MAX_LAST_ATTEMPTS {
            self.last_attempts.pop_last();
        }
    }

    pub(crate) fn withdraw_last_attempt(&mut self, due: u64) {
        self.last_attempts.remove(&due);
    }

    /// Returns the next end of a replica's pause, unless its occurrence has succeeded or precedes
    /// `earliest`. A past time belongs to a replica that has stopped.
    pub(crate) fn pending_last_attempt(&self, earliest: u64, now: u64) -> Option<u64> {
        let at = self.latest?;
        if at < earliest || self.has_succeeded(at) {
            return None;
        }
        let end_of_pause = *self.last_attempts.range(now..).next()?;
        // The replica that has failed last keeps the lock during its backoff.
        Some(self.retry.map_or(end_of_pause, |retry| retry.due.max(end_of_pause)))
    }

    /// Prevents any retry of the latest occurrence, whatever limit a replica has.
    pub(crate) fn use_up_attempts(&mut self) {
        self.starts = u32::MAX;
    }

    /// Returns the planned retry, unless its occurrence precedes `earliest`.
    pub(crate) fn pending_retry(&self, earliest: u64) -> Option<Retry> {
        if self.latest? < earliest { None } else { self.retry }
    }

    /// Discards everything but the fields that order the record. A deleted record would return
    /// from any node that has missed the deletion.
    pub(crate) fn remove(&mut self, now: u64) {
        *self = Self {
            latest: self.latest,
            starts: self.starts,
            // The time also exceeds the revisions that failed writes have left on a minority.
            revision: self.revision.max(now),
            was_removed: true,
            ..Self::default()
        };
    }

    /// Counts the occurrences from `earliest` to before `at` that no replica has handled.
    pub(crate) fn missed(&self, schedule: &Schedule, earliest: u64, at: u64) -> u64 {
        schedule.count_between(self.latest.unwrap_or(0).max(earliest), at)
    }

    /// The latest occurrence that was started or skipped.
    pub(crate) fn latest(&self) -> Option<u64> {
        self.latest
    }

    /// Restores an earlier value of [`latest`](Self::latest) that the servers have lost, so that no
    /// handled occurrence counts as missed. A time after `current` comes from a wrong clock.
    pub(crate) fn restore_latest(&mut self, known: u64, current: u64) {
        if self.latest < Some(known) && known <= current {
            self.skip(known);
        }
    }

    /// Records that the latest occurrence was not skipped, if it is `at`.
    pub(crate) fn restore_start(&mut self, at: u64) {
        if self.latest == Some(at) {
            self.starts = self.starts.max(1);
        }
    }

    pub(crate) fn skip(&mut self, at: u64) {
        self.latest = Some(at);
        self.starts = 0;
        self.last_attempts.clear();
        self.was_removed = false;
    }

    /// Counts a start of an occurrence of the schedule `own`, and removes the other schedules.
    pub(crate) fn start(&mut self, own: &str, at: u64) {
        if self.latest != Some(at) {
            self.skip(at);
        }
        self.starts = self.starts.saturating_add(1);
        self.is_legacy = false;
        self.was_removed = false;
        self.schedules.retain(|known| known.text == own);
    }

    /// Records the beginning of a scheduled or triggered run.
    pub(crate) fn begin_run(&mut self, host: &str, now: u64) {
        self.run = Some(JobRun {
            started: system_time(now),
            duration: None,
            outcome: JobOutcome::Running,
            host: Some(host.to_owned()),
        });
    }

    /// Records the end of a run. A triggered run has no `occurrence`.
    pub(crate) fn end_run(
        &mut self,
        occurrence: Option<Occurrence>,
        took: Duration,
        error: Option<&str>,
    ) {
        if let Some(run) = &mut self.run {
            run.duration = Some(Duration::from_millis(millis(took)));
            run.outcome = if error.is_some() { JobOutcome::Failed } else { JobOutcome::Succeeded };
        }
        self.error = error.map(|error| error.chars().take(MAX_ERROR_CHARS).collect());
        if error.is_none() {
            self.success = occurrence.or(self.success);
        }
    }

    /// Returns the latest schedule that is in use, or else the latest one.
    pub(crate) fn deployment(&self, now: u64) -> Option<&Deployment> {
        let is_in_use = |known: &&Deployment| now.saturating_sub(known.next) < OVERDUE_AFTER_MS;
        self.schedules.iter().rfind(is_in_use).or(self.schedules.last())
    }

    pub(crate) fn last_run(&self) -> Option<JobRun> {
        if let Some(run) = &self.run {
            return Some(run.clone());
        }
        if self.starts == 0 || self.was_removed {
            return None;
        }

        // A record without details has only the occurrence that was started.
        let at = self.latest?;
        let has_succeeded = self.success.is_some_and(|done| done.at == at);
        let outcome = if has_succeeded { JobOutcome::Succeeded } else { JobOutcome::Unknown };
        Some(JobRun { started: system_time(at), duration: None, outcome, host: None })
    }
}
