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
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(20);
const CONCURRENT_DELETIONS: usize = 8;
const JOBS: [Recipe; 2] = [Recipe::Schedule, Recipe::Triggers];

/// Removes the tickets, jobs and completion records that the history names. Returns whether the
/// servers confirmed it.
pub(super) async fn remove_leftovers(locker: &Locker, history: &History) -> bool {
    let (mut locks, mut tickets) = (BTreeMap::new(), BTreeSet::new());
    let mut records = BTreeSet::new();
    let ticket = history.plan.lock(Recipe::Tickets);
    for entry in &history.entries {
        if let Event::Granted { hold, lock, .. } = &entry.event {
            locks.insert(hold, lock);
            tickets.extend(lock.starts_with(&ticket).then_some(lock));
        } else if let Event::JobStarted { hold, occurrence } = &entry.event {
            records.extend(locks.get(hold).map(|job| match occurrence / 1_000 {
                0 => (*job).clone(),
                unix_ms => format!("{job}@occurrence:{unix_ms}"),
            }));
        }
    }
    let remove = async {
        for (name, holder) in locker.holders_of(tickets).await? {
            locker.force_release(&name, &holder).await?;
        }
        for job in JOBS.map(|job| history.plan.lock(job)) {
            if locker.job(&job).await?.is_some() {
                locker.remove_job(&job).await?;
            }
        }
        // A deletion fails while one Redis node is down, but still clears the other nodes.
        let deletions = stream::iter(&records).map(|key| locker.delete_completion(key));
        let deleted: Vec<_> = deletions.buffer_unordered(CONCURRENT_DELETIONS).collect().await;
        Ok::<_, AcquireError>(deleted.iter().all(Result::is_ok))
    };
    matches!(timeout(TIMEOUT, remove).await, Ok(Ok(true)))
}

pub(super) fn advice(plan: &Plan) -> String {
    let [scheduled, triggered] = JOBS.map(|job| plan.lock(job));
    format!(
        "the cleanup did not finish on every server. Locks and tickets expire by themselves. If \
         `quorumlock jobs` lists {scheduled} or {triggered}, run `quorumlock jobs remove` for them"
    )
}
