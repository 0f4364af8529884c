//! Delays the first attempt of an occurrence, without holding the job's lock.

use super::{Progress, Run, Scheduler, Wake, claim::Eligible};
use crate::{client::jobs::schedule::Occurrence, types::AcquireError};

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

        // The delay is like an occurrence with which this replica is done.
        let mut delay = Occurrence { at, next: start };
        loop {
            let wake = tokio::select! {
                biased;
                wake = self.wait_for_work(&mut delay) => wake?,
                // Another replica has started early, and may need this one for a retry.
                () = self.monitor.until(|polled| polled.history.latest() == Some(at)) => return Ok(None),
            };
            if delay.at != at {
                // The clock was set far back, so the occurrence is not due after all.
                *progress = Progress { occurrence: delay, attempts: 0, is_done: true };
                return Ok(None);
            }
            if wake == Wake::NextOccurrence {
                return Ok(None);
            }
            if let Some(run) = self.claim(progress.occurrence, Eligible::RequestedRun).await? {
                return Ok(Some(run));
            }
        }
    }
}
