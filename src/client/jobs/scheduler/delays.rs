//! Delays two of a replica's attempts without holding the job's lock: the first one by the schedule's
//! jitter, and the last one by a pause that can outlast an outage of the job's dependencies.

use super::{Progress, Run, Scheduler, Wake, claim::Eligible, monitor::Polled};
use crate::{
    client::jobs::{history::History, schedule::Occurrence},
    types::{AcquireError, millis},
};

/// A last attempt starts this many milliseconds before the next occurrence of another schedule.
const LEAD_MS: u64 = 15_000;

impl Scheduler<'_> {
    /// Waits until the occurrence may start. Returns early with a run that an operator requests.
    pub(super) async fn wait_out_jitter(
        &mut self,
        progress: &mut Progress,
    ) -> Result<Option<Run>, AcquireError> {
        let at = progress.occurrence.at;
        let start = self.schedule.start_of(progress.occurrence);
        if start == at || progress.attempts > 0 || progress.is_done {
            return Ok(None);
        }

        // Another replica has started early, and may need this one for a retry.
        let has_started = |polled: &Polled| polled.history.latest() == Some(at);
        while self.delay(progress, start, has_started).await? == Wake::ClaimNeeded {
            if let Some(run) = self.claim(progress.occurrence, Eligible::RequestedRun).await? {
                return Ok(Some(run));
            }
        }
        Ok(None)
    }

    /// Returns the end of the pause that follows this replica's failed attempt, if it outlasts the
    /// backoff. `failures` counts the earlier failed attempts.
    pub(super) fn plan_last_attempt(&self, occurrence: Occurrence, failures: u32) -> Option<u64> {
        if !self.schedule.pauses_after(failures) {
            return None;
        }
        let now = self.now();
        let pause = self.schedule.last_pause(occurrence.left(now), self.locker.random.percent());
        (pause > occurrence.backoff(failures)).then(|| now.saturating_add(millis(pause)))
    }

    /// Waits until this replica's last attempt is due, or can no longer start. Returns early with a
    /// run that an operator requests.
    pub(super) async fn pause_before_last_attempt(
        &mut self,
        progress: &mut Progress,
    ) -> Result<Option<Run>, AcquireError> {
        let at = progress.occurrence.at;
        while self.last_attempt.is_some_and(|due| self.now() < due) {
            // A claim stores the pending attempt, which a run that has lost its lock could not.
            if let Some(run) = self.claim(progress.occurrence, Eligible::RequestedRun).await? {
                return Ok(Some(run));
            }

            if let Some(due) = self.last_attempt {
                // A success must be remembered at once, because the servers may lose its record.
                let needs_claim = |Polled { history, pause, .. }: &Polled| {
                    history.has_succeeded(at)
                        || pause.is_open()
                        || self.ahead_of_other_schedules(due, history) < due
                };
                self.delay(progress, due, needs_claim).await?;
                // The delay ends the occurrence if the clock was set far back.
                self.last_attempt = (!progress.is_done).then_some(due);
            }
        }
        Ok(None)
    }

    /// Updates this replica's pending last attempt in `history`. It ends unless the replica `keeps_waiting`.
    pub(super) fn update_last_attempt(&mut self, history: &mut History, keeps_waiting: bool) {
        let Some(planned) = self.last_attempt.take() else { return };
        history.withdraw_last_attempt(planned);
        if keeps_waiting {
            let due = self.ahead_of_other_schedules(planned, history);
            history.expect_last_attempt(due);
            self.last_attempt = Some(due);
        }
    }

    /// Returns `due`, or an earlier time if a run of another schedule would end the occurrence first.
    fn ahead_of_other_schedules(&self, due: u64, history: &History) -> u64 {
        let other = history.next_of_others(&self.schedule.to_string());
        other.map_or(due, |next| due.min(next.saturating_sub(LEAD_MS)))
    }

    /// Waits until the time `end`, until a poll shows that the delay `is_needless`, or until this
    /// replica needs the job's lock.
    async fn delay(
        &self,
        progress: &mut Progress,
        end: u64,
        is_needless: impl Fn(&Polled) -> bool,
    ) -> Result<Wake, AcquireError> {
        // The delay is like an occurrence with which this replica is done.
        let mut delay = Occurrence { at: progress.occurrence.at, next: end };
        let wake = tokio::select! {
            biased;
            wake = self.wait_for_work(&mut delay) => wake?,
            () = self.monitor.until(is_needless) => return Ok(Wake::Due),
        };
        if delay.at != progress.occurrence.at {
            // The clock was set far back, so the occurrence is not due after all.
            *progress = Progress { occurrence: delay, attempts: 0, is_done: true };
            return Ok(Wake::Due);
        }
        Ok(wake)
    }
}

impl Drop for Scheduler<'_> {
    fn drop(&mut self) {
        if self.last_attempt.is_some() {
            tracing::warn!(
                job = self.name,
                at_ms = self.last_handled,
                "stopped before the last attempt; only a replica with the same schedule can retry the occurrence"
            );
        }
    }
}
