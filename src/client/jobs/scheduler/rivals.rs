//! Detects two schedules under one name. A time that both contain runs only once, which is right
//! during a rollout, but loses runs if they are different jobs.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::Scheduler;
use crate::{
    client::jobs::{
        history::{Decision, History},
        schedule::Schedule,
    },
    runtime::Mutex,
    types::{AcquireError, OptionsError, options::TWO_NAMES},
};

/// A program that reloads its schedule may start the new one just before it stops the old one.
const HANDOVER: Duration = Duration::from_secs(5);

/// A client's schedulers, by the name of their job.
#[derive(Default)]
pub(in crate::client) struct Schedulers(Mutex<BTreeMap<String, Vec<Entry>>>);

#[derive(Clone)]
struct Entry {
    schedule: Schedule,
    /// Cancelled once the scheduler drains or ends.
    stopping: CancellationToken,
}

impl Schedulers {
    /// Adds a scheduler, and returns the earlier ones of the same name.
    fn add(&self, name: &str, entry: Entry) -> Vec<Entry> {
        let mut schedulers = self.0.lock();
        let named = schedulers.entry(name.to_owned()).or_default();
        let earlier = named.clone();
        named.push(entry);
        earlier
    }

    fn remove_stopped(&self, name: &str) {
        let mut schedulers = self.0.lock();
        let Some(named) = schedulers.get_mut(name) else { return };
        named.retain(|entry| !entry.stopping.is_cancelled());
        if named.is_empty() {
            schedulers.remove(name);
        }
    }
}

/// Removes a scheduler from its client's list when dropped.
pub(super) struct Listed {
    schedulers: Arc<Schedulers>,
    name: String,
    stopping: CancellationToken,
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.stopping.cancel();
        self.schedulers.remove_stopped(&self.name);
    }
}

impl Scheduler<'_> {
    /// Lists this scheduler. Fails if an earlier one of this client, with a different schedule, would
    /// keep taking its runs.
    pub(super) async fn list_unless_rivalled(&self) -> Result<Listed, AcquireError> {
        let schedulers = Arc::clone(&self.locker.schedulers);
        let entry = Entry { schedule: self.schedule.clone(), stopping: self.stopping.clone() };
        let mut rivals = schedulers.add(self.name, entry);
        let listed =
            Listed { schedulers, name: self.name.to_owned(), stopping: self.stopping.clone() };

        rivals.retain(|rival| self.schedule.coincides_with(&rival.schedule, self.now()));
        let handover = join_all(rivals.iter().map(|rival| rival.stopping.cancelled()));
        if timeout(HANDOVER, self.stopping.run_until_cancelled(handover)).await.is_ok() {
            return Ok(listed);
        }

        rivals.retain(|rival| !rival.stopping.is_cancelled());
        let own = self.schedule.to_string();
        // Each worker thread of a server may schedule the same job, like a replica.
        if rivals.iter().all(|rival| rival.schedule.to_string() == own) {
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
