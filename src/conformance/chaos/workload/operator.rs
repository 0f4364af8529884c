//! The commands of an operator.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{
    super::{
        current,
        fault::{Effect, Fault},
        history::{Call, ClientId, Event, Outcome},
        plan::Recipe,
    },
    client::Client,
    client_of,
};
use crate::{Holder, JobError};

pub(super) async fn pause_and_resume(client: &Client) {
    let name = client.plan().lock(Recipe::Schedule);
    let ttl = client.plan().ttl;
    // The previous operator may have left the job paused.
    while command(client, Call::ResumeJob, client.locker.resume_job(&name)).await.is_none() {
        sleep(client.plan().pause).await;
    }
    client.idle(client.dice.up_to(ttl * 2)).await;
    // A pause that failed or was cancelled can still arrive, so the next step resumes again.
    if client.is_recovering() {
        return;
    }
    command(client, Call::PauseJob, client.locker.pause_job(&name)).await;
    client.idle(client.dice.up_to(ttl * 3)).await;
}

pub(super) async fn trigger(client: &Client) {
    let name = client.plan().lock(Recipe::Triggers);
    command(client, Call::TriggerJob, client.locker.trigger_job(&name)).await;
    if client.dice.chance(15) && !client.is_recovering() {
        command(client, Call::CancelTrigger, client.locker.cancel_job_trigger(&name)).await;
    }
    client.idle(client.dice.up_to(client.plan().ttl * 2)).await;
}

/// Returns whether the command changed anything, or `None` if that is unknown.
async fn command(
    client: &Client,
    call: Call,
    future: impl Future<Output = Result<bool, JobError>>,
) -> Option<bool> {
    client.append(Event::Commanding(call));
    let future = async {
        match future.await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Outcome::Unchanged),
            Err(JobError::Acquire(error)) => Err(error.into()),
            Err(error) => Err(Outcome::Unavailable(error.to_string())),
        }
    };
    match client.call(call, future).await {
        Ok(()) => Some(true),
        Err(outcome) => (outcome == Outcome::Unchanged).then_some(false),
    }
}

pub(super) async fn free(client: &Client) {
    let Some((name, found)) = find_holder(client).await else { return };
    for holder in targets(client, &name, found).await {
        force_release(client, &name, &holder).await;
    }
}

/// Returns the holders that a command acts on: the one that it has found, or all readers of the lock.
pub(super) async fn targets(client: &Client, name: &str, found: Holder) -> Vec<Holder> {
    if !current::is_reader(&found) || client.dice.chance(50) {
        return vec![found];
    }
    let listed = client.locker.holders_of([name]).await.unwrap_or_default();
    listed.into_iter().map(|(_, holder)| holder).collect()
}

/// Returns the client of a reader. A command for that reader must not affect those of other clients.
pub(super) fn reading_client(holder: &Holder) -> Option<ClientId> {
    if current::is_reader(holder) { client_of(holder.identity()) } else { None }
}

/// Frees the ledger's lock if the client `owner` holds it. Retries after errors.
pub(super) async fn free_ledger(client: &Client, owner: ClientId) {
    let name = client.plan().lock(Recipe::Ledger);
    loop {
        match client.locker.holder(&name).await {
            Ok(Some(holder)) if client_of(holder.identity()) == Some(owner) => {
                if force_release(client, &name, &holder).await {
                    return;
                }
            }
            Ok(_) => return,
            Err(_) => {}
        }
        sleep(client.plan().transfer_pause).await;
    }
}

/// Returns whether the store replied.
async fn force_release(client: &Client, name: &str, holder: &Holder) -> bool {
    let id = client.next_id();
    let fault = Fault {
        name: "free".to_owned(),
        effects: vec![Effect::ForcedRelease],
        nodes: Vec::new(),
        client: reading_client(holder),
        lock: Some(name.to_owned()),
    };

    client.append(Event::FaultBegan { id, fault });
    let result = client.locker.force_release(name, holder).await;
    client.append(Event::FaultEnded { id });
    result.is_ok()
}

/// Tries several times, because most names are free at any one moment.
async fn find_holder(client: &Client) -> Option<(String, Holder)> {
    for _ in 0..10 {
        let name = client.plan().lock(client.dice.pick(&client.plan().recipes));
        if let Some(holder) = client.locker.holder(&name).await.ok()? {
            return Some((name, holder));
        }
        sleep(client.plan().pause / 10).await;
    }
    None
}

/// Reports the locks that remain held, and removes everything under the schedule's prefix.
pub(super) async fn clean_up(client: &Client) {
    let locker = &client.locker;
    // Kept outside `remove`, so that the latest listing is reported even after a timeout.
    let mut leftovers = Vec::new();

    let remove = async {
        let holders = wait_for_releases(client, &mut leftovers).await;
        for (name, holder) in holders {
            locker.force_release(&name, &holder).await.ok();
        }
        remove_job_records(client).await;
    };

    timeout(Duration::from_secs(30), remove).await.ok();
    client.append(Event::Leftovers { locks: leftovers });
}

/// Lists the schedule's locks up to ten times, until only detached and revoked ones remain, and returns the last
/// listing. Each listing replaces `leftovers` with the names of the other locks.
///
/// Some backends need this time, because they undo cancelled calls in the background without
/// counting them as pending.
async fn wait_for_releases(client: &Client, leftovers: &mut Vec<String>) -> Vec<(String, Holder)> {
    let plan = client.plan();
    let mut holders = Vec::new();
    for _ in 0..10 {
        holders = client.locker.holders_with_prefix(&plan.prefix).await.unwrap_or_default();
        let held =
            holders.iter().filter(|(_, holder)| !holder.is_detached() && !holder.is_revoked());
        *leftovers = held.map(|(name, _)| name.clone()).collect();
        if leftovers.is_empty() {
            break;
        }
        sleep(plan.ttl / 30).await;
    }
    holders
}

/// Removes the schedule's jobs and completion records.
async fn remove_job_records(client: &Client) {
    let locker = &client.locker;
    let plan = client.plan();

    for recipe in [Recipe::Schedule, Recipe::Triggers] {
        if plan.recipes.contains(&recipe) {
            locker.remove_job(&plan.lock(recipe)).await.ok();
        }
    }
    for key in locker.completions().await.unwrap_or_default() {
        if key.starts_with(&plan.prefix) {
            locker.delete_completion(&key).await.ok();
        }
    }
}
