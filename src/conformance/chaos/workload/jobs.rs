//! Runs one-off and scheduled jobs.

use std::{
    cell::Cell,
    time::{Duration, SystemTime},
};

use super::{
    super::{
        history::{Call, Event, Micros, Mode, Outcome, micros},
        plan::Recipe,
    },
    client::Client,
    hold::Hold,
};
use crate::{FencedGuard, FencingToken, LockGuard, Once, OnceError, Schedule};

/// Its next occurrence is in 2069.
const NEVER: Duration = Duration::from_hours(50 * 365 * 24);

/// How a run of a one-off job ended.
enum Run {
    /// The job succeeded, and its completion record was stored.
    Recorded,
    Failed,
}

/// Calls `Locker::once` for one job, and appends the outcome to the history.
pub(super) async fn once(client: &Client) {
    let plan = client.plan();
    let since = client.now();
    let name = draw_one_off_name(client, since);

    // If the job runs, it stores the ID that identifies this run in the history.
    let hold_id = Cell::new(None);
    let job = async |guard: &mut LockGuard| {
        let token = guard.fencing_token().map(FencingToken::get);
        let hold = Hold::new(client, guard, (&name, Mode::Exclusive), token, since);
        hold_id.set(Some(hold.id));
        // Unlike a scheduled job, a one-off job has a single occurrence.
        let occurrence = 0;
        work(client, hold, occurrence).await
    };

    // The completion record must outlast the name's use and any clock step, or the job could
    // repeat.
    let retention = (plan.ttl * 10).max(Duration::from_mins(10));
    let call = async {
        match client.locker.once(&name, retention, job).await {
            Ok(Once::Ran(())) => Ok(Run::Recorded),
            Ok(Once::AlreadyRan) => Err(Outcome::Unchanged),
            Ok(Once::Running) => Err(Outcome::Contended),
            Err(OnceError::Acquire(error)) => Err(error.into()),
            // `work` sometimes fails on purpose. The lock was acquired, but no completion is
            // recorded.
            Err(OnceError::Body(_)) => Ok(Run::Failed),
            Err(_) => Err(Outcome::Lost),
        }
    };

    // `Client::call` appends the outcome. The checker also needs to know which run was recorded.
    let result = client.call(Call::Acquire(Recipe::Once), call).await;
    if let Ok(Run::Recorded) = result {
        let Some(hold) = hold_id.get() else { return };
        client.append(Event::JobRecorded { hold });
    }
}

/// Names a one-off job after a random time slot within the last three TTLs. All clients thus try the
/// same few jobs, some new and some already completed.
fn draw_one_off_name(client: &Client, now: Micros) -> String {
    let plan = client.plan();
    let age = micros(client.dice.up_to(plan.ttl * 3));
    let slot = now.saturating_sub(age) / micros(plan.pause * 4);
    format!("{}once-{slot}", plan.prefix)
}

pub(super) async fn frequent(client: &Client) {
    schedule(client, Recipe::Schedule, client.plan().pause * 3).await;
}

pub(super) async fn rare(client: &Client) {
    schedule(client, Recipe::Triggers, NEVER).await;
}

async fn schedule(client: &Client, recipe: Recipe, period: Duration) {
    let name = client.plan().lock(recipe);
    let since = client.now();

    // The start of the acquisition is unknown, and at most a TTL matters to the checker.
    let ttl = micros(client.plan().ttl);
    let job = async |guard: &FencedGuard, time: SystemTime| {
        let occurrence = micros(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        work(client, Hold::fenced(client, guard, client.now().saturating_sub(ttl)), occurrence)
            .await
    };

    let Err(error) = client.locker.schedule(&name, Schedule::every(period), job).await;
    let outcome = Outcome::Rejected(error.to_string());
    client.append(Event::Returned { call: Call::Acquire(recipe), since, outcome });
}

async fn work(client: &Client, mut hold: Hold<'_>, occurrence: u64) -> Result<(), &'static str> {
    client.append(Event::JobStarted { hold: hold.id, occurrence });
    hold.keep(client.hold_time()).await;
    if client.dice.chance(15) {
        return Err("a planned failure");
    }
    client.append(Event::JobSucceeded { hold: hold.id });
    Ok(())
}
