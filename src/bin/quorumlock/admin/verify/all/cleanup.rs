//! Removes what the workload has left, by name, so that no database is scanned.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt, stream};
use quorumlock::{
    AcquireError, Locker,
    conformance::chaos::{Event, History, Plan, Recipe},
};
use tokio::time::{sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const CONCURRENT_DELETIONS: usize = 8;
const JOBS: [Recipe; 2] = [Recipe::Schedule, Recipe::Triggers];

/// Removes the tickets, jobs and completion records that the history names. Returns whether the
/// servers confirmed it.
pub(super) async fn remove_leftovers(locker: &Locker, history: &History) -> bool {
    let tickets = ticket_locks(history);
    let records = completion_records(history);

    let retry = async {
        loop {
            match remove_tickets_and_jobs(locker, &tickets, &history.plan).await {
                Err(error) if error.is_retryable() => sleep(RETRY_PAUSE).await,
                result => return result.is_ok(),
            }
        }
    };
    // Removing a job takes its lock, so it may have to wait for a quarantine.
    if timeout(TIMEOUT.saturating_add(history.plan.ttl), retry).await != Ok(true) {
        return false;
    }

    // Not retried: a deletion fails while one Redis node is down, but still clears the other nodes.
    let deletions = stream::iter(&records).map(|key| locker.delete_completion(key));
    let deleted = deletions.buffer_unordered(CONCURRENT_DELETIONS).collect::<Vec<_>>();
    timeout(TIMEOUT, deleted).await.is_ok_and(|deleted| deleted.iter().all(Result::is_ok))
}

/// Returns the names of the locks that a ticket may still hold.
fn ticket_locks(history: &History) -> BTreeSet<&String> {
    let prefix = history.plan.lock(Recipe::Tickets);
    let mut locks = BTreeSet::new();
    for entry in &history.entries {
        let Event::Granted { lock, .. } = &entry.event else { continue };
        if lock.starts_with(&prefix) {
            locks.insert(lock);
        }
    }
    locks
}

/// Returns the key of the completion record of each run that has started.
fn completion_records(history: &History) -> BTreeSet<String> {
    let mut locks_by_hold = BTreeMap::new();
    let mut records = BTreeSet::new();
    for entry in &history.entries {
        if let Event::Granted { hold, lock, .. } = &entry.event {
            locks_by_hold.insert(hold, lock);
        } else if let Event::JobStarted { hold, occurrence } = &entry.event {
            let Some(&job) = locks_by_hold.get(hold) else { continue };
            records.insert(match occurrence / 1_000 {
                0 => job.clone(),
                unix_ms => format!("{job}@occurrence:{unix_ms}"),
            });
        }
    }
    records
}

async fn remove_tickets_and_jobs(
    locker: &Locker,
    tickets: &BTreeSet<&String>,
    plan: &Plan,
) -> Result<(), AcquireError> {
    for (name, holder) in locker.holders_of(tickets.clone()).await? {
        locker.force_release(&name, &holder).await?;
    }

    for job in JOBS.map(|job| plan.lock(job)) {
        if locker.job(&job).await?.is_some() {
            locker.remove_job(&job).await?;
        }
    }
    Ok(())
}

pub(super) fn advice(plan: &Plan) -> String {
    let [scheduled, triggered] = JOBS.map(|job| plan.lock(job));
    format!(
        "the cleanup did not finish on every server. Locks and tickets expire by themselves. If \
         `quorumlock jobs` lists {scheduled} or {triggered}, run `quorumlock jobs remove` for them"
    )
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use quorumlock::{conformance::chaos::Profile, sim::SimCluster};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cleanup_outlasts_an_outage_of_one_ttl() {
        let (cluster, ttl) = (SimCluster::new(1), Duration::from_secs(30));
        let builder = Locker::builder().new_fleet().wait_timeout(Duration::from_secs(1));
        let locker = builder.sim_client(&cluster.client()).connect().await.unwrap();
        let plan = Plan { ttl, ..Plan::with_all_recipes(0) };
        let history = History::new(plan, Profile::new("test", 1, ttl), vec![]);
        cluster.freeze(0);
        assert!(!remove_leftovers(&locker, &history).await);
        let recover = async {
            sleep(ttl).await;
            cluster.thaw(0);
        };
        assert!(tokio::join!(remove_leftovers(&locker, &history), recover).0);
    }
}
