//! Detects two schedules under one name. A time that both contain runs only once, which is right
//! during a rollout, but loses runs if they are different jobs.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::timeout;

use super::Scheduler;
use crate::{
    client::{
        jobs::history::{Decision, History},
        locker::schedulers::Entry,
    },
    types::{AcquireError, OptionsError, options::TWO_NAMES},
};

/// A program that reloads its schedule may start the new one just before it stops the old one.
const HANDOVER: Duration = Duration::from_secs(5);

impl Scheduler<'_> {
    /// Lists this scheduler until the result is dropped. Fails if an earlier one of this client, with a
    /// different schedule, would keep taking its runs.
    pub(super) async fn list_unless_rivalled(&self) -> Result<impl Sized + use<>, AcquireError> {
        let own = self.schedule.to_string();
        let schedule = self.schedule.clone();
        let entry = Entry {
            text: own.clone(),
            after: Arc::new(move |time| schedule.after(time)),
            stopping: self.stopping.clone(),
        };
        let (listed, mut rivals) = self.locker.schedulers.add(self.name, entry);

        rivals.retain(|rival| self.schedule.coincides_with(&*rival.after, self.now()));
        let handover = join_all(rivals.iter().map(|rival| rival.stopping.cancelled()));
        if timeout(HANDOVER, self.stopping.run_until_cancelled(handover)).await.is_ok() {
            return Ok(listed);
        }

        rivals.retain(|rival| !rival.stopping.is_cancelled());
        // Each worker thread of a server may schedule the same job, like a replica.
        if rivals.iter().all(|rival| rival.text == own) {
            tracing::warn!(
                job = self.name,
                "this client schedules the job more than once, and each occurrence runs only once; \
                 if these are different jobs, {TWO_NAMES}"
            );
            return Ok(listed);
        }

        let error = OptionsError::ScheduledTwice { name: self.name.to_owned() };
        // Programs often spawn `schedule`, and never read its result.
        tracing::error!(job = self.name, schedule = own, "{error}");
        Err(error.into())
    }

    /// Warns if another schedule has started one of this schedule's times since `earliest`, or has ended
    /// the occurrence `at` by starting a later one. Of the replicas with this schedule, the first to
    /// register it again warns.
    pub(super) fn warn_if_taken(
        &self,
        stored: &History,
        at: u64,
        earliest: u64,
        is_completed: bool,
        decision: Decision,
    ) {
        let Some(other) = stored.displaced_by(&self.schedule.to_string()) else { return };
        let Some(started) = stored.latest() else { return };

        let is_own_time = self.schedule.current(started).at == started;
        let is_retried_here = started == at && decision == Decision::Start;
        let is_unfinished = self.last_handled < Some(at) || self.last_attempt.is_some();
        let taken = if is_own_time && !is_retried_here {
            started
        } else if started > at && is_unfinished && !is_completed {
            at
        } else {
            return;
        };
        if taken >= earliest {
            tracing::warn!(
                job = self.name,
                at_ms = taken,
                other = other.text,
                "a replica with another schedule has taken this run; unless this is a rollout, {TWO_NAMES}"
            );
        }
    }
}
