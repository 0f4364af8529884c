//! Checks that locks are granted and a leader is elected when no fault prevents it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    super::{
        fault::Effect,
        history::{
            Call, ClientId, Entry, Event, History, Id, Micros, Outcome, Profile, SECOND, micros,
        },
        plan::{Plan, Recipe},
    },
    Excuse, Facts, Finding, Rule,
    faults::Period,
    seconds,
};

/// How long probes must keep failing. An overloaded machine can make single calls miss their timeout.
const MIN_FAILURE: Micros = 4 * SECOND;

pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    [refusals(facts), vacancies(facts), recovery(facts).into_iter().collect()].concat()
}

/// Returns the time in which every recipe must work again after the last fault.
///
/// It covers a quarantine, a crashed holder's lock, and a ticket or a long hold.
pub(in super::super) fn recovery_limit(profile: &Profile, plan: &Plan) -> Duration {
    profile.reconnection * 2 + profile.quarantine + profile.expiry * 2 + plan.ttl * 4
}

/// The clients and contended locks that have not yet worked since the faults ended.
pub(in super::super) struct Progress {
    since: Micros,
    clients: BTreeSet<ClientId>,
    locks: BTreeSet<String>,
    /// A holder that still renews its lock also shows that the lock works.
    holds: BTreeMap<Id, String>,
}

impl Progress {
    pub(in super::super) fn new(plan: &Plan, clients: Vec<ClientId>) -> Self {
        let contended = plan.recipes.iter().filter(|recipe| recipe.lock().is_some());
        let locks = contended.map(|recipe| plan.lock(*recipe)).collect();
        Self {
            since: Micros::MAX,
            clients: clients.into_iter().collect(),
            locks,
            holds: BTreeMap::new(),
        }
    }

    /// Takes every entry of the history.
    pub(in super::super) fn observe(&mut self, entry: &Entry) {
        if let Event::Granted { hold, lock, .. } = &entry.event {
            if self.locks.contains(lock) {
                self.holds.insert(*hold, lock.clone());
            }
        } else if entry.event == Event::Healed {
            self.since = entry.at;
        }
        if entry.at <= self.since {
            return;
        }

        if let Event::Granted { hold, .. } | Event::Renewed { hold, .. } = &entry.event {
            if let Some(lock) = self.holds.get(hold) {
                self.locks.remove(lock);
            }
        } else if entry.event.is_granted_probe() {
            self.clients.remove(&entry.client);
        }
    }

    pub(in super::super) fn is_complete(&self) -> bool {
        self.clients.is_empty() && self.locks.is_empty()
    }
}

pub(super) fn probe(entry: &Entry) -> Option<(Micros, &Outcome)> {
    let Event::Returned { call, since, outcome } = &entry.event else { return None };
    (*call == Call::Acquire(Recipe::Probe)).then_some((*since, outcome))
}

/// Returns each client's series of consecutive failed probes, with the start and end of each probe.
pub(in super::super) fn failed_probes(history: &History) -> Vec<(ClientId, Vec<(Micros, Micros)>)> {
    let mut series = Vec::new();
    let mut open = BTreeMap::<ClientId, Vec<_>>::new();
    for entry in &history.entries {
        match probe(entry) {
            Some((_, Outcome::Ok)) => series.extend(open.remove_entry(&entry.client)),
            Some((since, _)) => open.entry(entry.client).or_default().push((since, entry.at)),
            None => {}
        }
    }
    series.extend(open);
    series
}

fn refusals(facts: &Facts<'_>) -> Vec<Finding> {
    let series = failed_probes(facts.history);
    series.iter().filter_map(|(client, probes)| refusal(facts, *client, probes)).collect()
}

/// Reports a series of failed probes that lasted for at least [`MIN_FAILURE`].
///
/// A probe tries to acquire a new name, so it should succeed whenever a quorum is usable. `probes`
/// contains the start and end of the client's consecutive failed probes.
fn refusal(facts: &Facts<'_>, client: ClientId, probes: &[Period]) -> Option<Finding> {
    let finding = |(from, to): Period| {
        let text = format!("client {client} could not acquire a new name since {}", seconds(from));
        Finding::new(Rule::FreeLockIsGranted, (from, to), text).of_client(client)
    };
    let mut windows = failure_windows(probes);
    let first_window = *windows.first()?;

    // In a calm window, the client should have had a quorum throughout. If there is none, an outage
    // explains the failures.
    windows.retain(|window| facts.faults.is_calm(client, *window));
    let Some((from, to)) = least_excused(facts, &windows) else {
        return Some(finding(first_window).unless(Some(Excuse::Outage)));
    };

    // The only other excuse is a clock that was set back, and has prolonged earlier quarantines
    // that left no quorum.
    let quarantines = facts.faults.during(Effect::Quarantine, (0, to));
    let excuse = if facts.faults.leave_no_quorum(quarantines) { set_back(facts, to) } else { None };
    Some(finding((from, to)).unless(excuse))
}

/// Returns the stretches of failed probes that are just long enough to report. Each starts with one
/// probe, and ends with the first probe that was sent at least [`MIN_FAILURE`] later.
fn failure_windows(probes: &[Period]) -> Vec<Period> {
    let mut windows = Vec::new();
    for &(from, _) in probes {
        if let Some(&(_, to)) = probes.iter().find(|(sent, _)| *sent >= from + MIN_FAILURE) {
            windows.push((from, to));
        }
    }
    windows
}

/// Returns the first window that no backward step of a clock excuses, or else the first one.
fn least_excused(facts: &Facts<'_>, windows: &[Period]) -> Option<Period> {
    let unexcused = windows.iter().find(|(_, to)| set_back(facts, *to).is_none());
    unexcused.or(windows.first()).copied()
}

/// Each step delays an expiry or a scheduled time by its size, which is at most the schedule's length.
pub(super) fn set_back(facts: &Facts<'_>, until: Micros) -> Option<Excuse> {
    let History { plan, profile, .. } = facts.history;
    let steps = facts.faults.during(Effect::ClockSetBack, (0, until));
    let end = steps.fold(0, |end: Micros, step| end.max(step.to) + micros(plan.length));
    let grace = micros(profile.expiry + profile.quarantine) + facts.ttl * 3;
    (end > 0 && until <= end + grace).then_some(Excuse::ClockSetBack)
}

/// One candidate that reaches the servers must lead within four TTLs, whatever the others do.
fn vacancies(facts: &Facts<'_>) -> Vec<Finding> {
    let plan = &facts.history.plan;
    if !plan.recipes.contains(&Recipe::Election) {
        return Vec::new();
    }
    let lock = plan.lock(Recipe::Election);

    let mut findings = Vec::new();
    let mut vacant_since = 0;
    for term in facts.holds.iter().filter(|hold| hold.lock == lock) {
        findings.extend(vacancy(facts, &lock, (vacant_since, term.granted_at)));
        vacant_since = vacant_since.max(term.held_until);
    }

    let last_stop = facts.faults.lives.values().map(|life| life.to).max().unwrap_or_default();
    findings.extend(vacancy(facts, &lock, (vacant_since, last_stop)));
    findings
}

/// Reports a period without a leader, if it exceeds the limit.
fn vacancy(facts: &Facts<'_>, lock: &str, (from, to): Period) -> Option<Finding> {
    let faults = &facts.faults;
    let limit = micros(facts.history.profile.expiry) + facts.ttl * 3;

    // A window of that length starts every half second. One with an undisturbed client is a violation.
    let starts = (from..to.saturating_sub(limit)).step_by(500_000);
    let mut windows: Vec<_> = starts.map(|start| (start, start + limit)).collect();
    let first_window = *windows.first()?;
    windows.retain(|window| faults.lives.keys().any(|client| faults.is_calm(*client, *window)));
    let calm_window = least_excused(facts, &windows);
    let (_, deadline) = calm_window.unwrap_or(first_window);

    let excuse =
        if calm_window.is_none() { Some(Excuse::Outage) } else { set_back(facts, deadline) };
    let text = format!("{lock} had no leader since {}", seconds(from));
    Some(Finding::new(Rule::ElectionHasLeader, (from, deadline), text).of_lock(lock).unless(excuse))
}

/// The runner waits for the same condition, and stops the clients once the limit has passed.
fn recovery(facts: &Facts<'_>) -> Option<Finding> {
    let healed = facts.entries().find(|entry| entry.event == Event::Healed)?.at;
    let running = facts.faults.lives.iter().filter(|(_, life)| life.to > healed);
    let mut progress = Progress::new(&facts.history.plan, running.map(|(id, _)| *id).collect());
    facts.entries().for_each(|entry| progress.observe(entry));
    if progress.is_complete() {
        return None;
    }

    let Progress { clients, locks, .. } = &progress;
    let text = format!(
        "since the faults ended at {}, clients {clients:?} and locks {locks:?} had no grant",
        seconds(healed)
    );
    let end = facts.history.end();
    let finding = Finding::new(Rule::Recovery, (healed, end), text).unless(set_back(facts, end));
    Some(Finding { lock: locks.first().cloned(), client: clients.first().copied(), ..finding })
}
