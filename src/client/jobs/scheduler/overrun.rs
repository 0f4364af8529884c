//! Warns of a run that lasts longer than the time between two occurrences.
//!
//! Some jobs always do. After a warning, the next one therefore needs a run that is twice as long,
//! or waits for a day.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use tokio_util::sync::DropGuard;

use super::{MAX_SLEEP, Scheduler};
use crate::runtime::{Clock, Moment, Mutex};

const REPEAT_AFTER: Duration = Duration::from_hours(24);

/// A run that was in progress at some time.
#[derive(Clone, Copy)]
pub(super) struct Overrun {
    at: Moment,
    running_for: Duration,
}

impl Overrun {
    fn deserves_warning(self, last_reported: Option<Self>) -> bool {
        let Some(last) = last_reported else { return true };
        self.running_for >= last.running_for.saturating_mul(2)
            || self.at.since(last.at) >= REPEAT_AFTER
    }
}

impl Scheduler<'_> {
    /// Watches a run that starts now, until the result is dropped. The job may block its own task.
    pub(super) fn watch_for_overrun(&self) -> DropGuard {
        // A manual or late run can start just before an occurrence, so it too gets a whole interval.
        let occurrence = self.schedule.current(self.now());
        let interval = occurrence.left(occurrence.at);
        let last = Arc::clone(&self.last_overrun);
        let reports = report(self.name.to_owned(), interval, self.locker.clock, last);

        let background = &self.locker.background;
        let ended = background.closing.child_token();
        let guard = ended.clone().drop_guard();
        drop(background.spawn_untracked(async move { ended.run_until_cancelled(reports).await }));
        guard
    }
}

async fn report(job: String, interval: Duration, clock: Clock, last: Arc<Mutex<Option<Overrun>>>) {
    let began = clock.now();
    loop {
        sleep(interval.min(MAX_SLEEP)).await;
        let at = clock.now();
        let overrun = Overrun { at, running_for: at.since(began) };
        if overrun.running_for <= interval || !overrun.deserves_warning(*last.lock()) {
            continue;
        }

        *last.lock() = Some(overrun);
        tracing::warn!(
            job,
            running_for_s = overrun.running_for.as_secs(),
            "the run has outlasted its next occurrence, and no replica can start another; if it is \
             stuck, revoke the job's lock, and limit later runs with max_hold"
        );
    }
}
