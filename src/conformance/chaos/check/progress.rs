//! Checks that locks are granted and a leader is elected when no fault prevents it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    super::{
        fault::Effect,
        history::{
            Call, ClientId, Entry, Event, History, Id, Micros, Mode, Outcome, Profile, SECOND,
            micros,
        },
        plan::{Plan, Recipe},
    },
    Excuse, Facts, Finding, Rule,
    faults::Period,
    seconds,
};

/// How long probes must keep failing. An overloaded machine can make single calls miss their timeout.
const MIN_FAILURE: Micros = 4 * SECOND;
/// The microseconds between the starts of the windows in which a vacancy is checked.
const WINDOW_STEP: usize = 500_000;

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
    /// When the faults ended, or `None` while they last.
    healed_at: Option<Micros>,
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
            healed_at: None,
            clients: clients.into_iter().collect(),
            locks,
            holds: BTreeMap::new(),
        }
    }

    /// Removes the client or the lock that `entry` shows to work after the faults have ended.
    ///
    /// The caller must pass every entry of the history, in order.
    pub(in super::super) fn observe(&mut self, entry: &Entry) {
        // A renewal names only its hold, which may have been granted before the faults ended.
        // Readers prove nothing, because they can still join a lock that no writer will ever get.
        if let Event::Granted { hold, lock, mode, .. } = &entry.event
            && *mode != Mode::Read
            && self.locks.contains(lock)
        {
            self.holds.insert(*hold, lock.clone());
        }

        // Only an entry after the end of the faults shows a recovery.
        if entry.event == Event::Healed {
            self.healed_at = Some(entry.at);
        }
        let is_after_faults = self.healed_at.is_some_and(|healed_at| entry.at > healed_at);
        if !is_after_faults {
            return;
        }

        // A lock works if it is granted or renewed, and a client works if its probe is granted.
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

/// Returns when a probe was sent and its outcome, if `entry` is the result of one.
pub(super) fn probe(entry: &Entry) -> Option<(Micros, &Outcome)> {
    let Event::Returned { call, since, outcome } = &entry.event else { return None };
    (*call == Call::Acquire(Recipe::Probe)).then_some((*since, outcome))
}

/// Returns each client's series of consecutive failed probes, with the start and end of each probe.
pub(in super::super) fn failed_probes(history: &History) -> Vec<(ClientId, Vec<Period>)> {
    let mut series = Vec::new();
    let mut open = BTreeMap::<ClientId, Vec<_>>::new();
    for entry in &history.entries {
        match probe(entry) {
            Some((_, Outcome::Ok)) => series.extend(open.remove_entry(&entry.client)),
            Some((sent_at, _)) => {
                let failed_probe = Period::new(sent_at, entry.at);
                open.entry(entry.client).or_default().push(failed_probe);
            }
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
    let faults = &facts.faults;
    let mut windows = failure_windows(probes);
    let first_window = *windows.first()?;

    // In a calm window, the client should have had a quorum throughout.
    windows.retain(|window| faults.is_calm(client, *window));
    let calm_window = least_excused(facts, &windows);
    let window = calm_window.unwrap_or(first_window);

    // Without a calm window, an outage explains the failures. The only other excuse is a clock that
    // was set back, and has prolonged earlier quarantines that left no quorum.
    let excuse = if calm_window.is_none() {
        Some(Excuse::Outage)
    } else if faults.leave_no_quorum(faults.during(Effect::Quarantine, Period::until(window.to))) {
        set_back(facts, window.to)
    } else {
        None
    };

    let text =
        format!("client {client} could not acquire a new name since {}", seconds(window.from));
    Some(Finding::new(Rule::FreeLockIsGranted, window, text).of_client(client).unless(excuse))
}

/// Returns the stretches of failed probes that are just long enough to report. Each starts with one
/// probe, and ends with the first probe that was sent at least [`MIN_FAILURE`] later.
fn failure_windows(probes: &[Period]) -> Vec<Period> {
    let mut windows = Vec::new();
    for first in probes {
        if let Some(last) = probes.iter().find(|probe| probe.from >= first.from + MIN_FAILURE) {
            windows.push(Period::new(first.from, last.to));
        }
    }
    windows
}

/// Returns the first window that no backward step of a clock excuses, or else the first one.
fn least_excused(facts: &Facts<'_>, windows: &[Period]) -> Option<Period> {
    let unexcused = windows.iter().find(|window| set_back(facts, window.to).is_none());
    unexcused.or(windows.first()).copied()
}

/// Returns an excuse if the backward steps of a clock can still cause a delay at `until`.
pub(super) fn set_back(facts: &Facts<'_>, until: Micros) -> Option<Excuse> {
    let History { plan, profile, .. } = facts.history;

    // Each step delays an expiry or a scheduled time by its size, which is at most the schedule's
    // length. The delays of several steps add up.
    let max_step = micros(plan.length);
    let mut delayed_until = 0;
    for step in facts.faults.during(Effect::ClockSetBack, Period::until(until)) {
        delayed_until = step.to.max(delayed_until) + max_step;
    }

    let was_set_back = delayed_until > 0;
    let grace = micros(profile.expiry + profile.quarantine) + facts.ttl * 3;
    (was_set_back && until <= delayed_until + grace).then_some(Excuse::ClockSetBack)
}

/// Finds the periods in which the election had no leader for too long.
///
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
        findings.extend(vacancy(facts, &lock, Period::new(vacant_since, term.granted_at)));
        vacant_since = vacant_since.max(term.held_until);
    }

    let last_stop = facts.faults.lives.values().map(|life| life.to).max().unwrap_or_default();
    findings.extend(vacancy(facts, &lock, Period::new(vacant_since, last_stop)));
    findings
}

/// Reports a period without a leader, if it exceeds the limit.
fn vacancy(facts: &Facts<'_>, lock: &str, vacant: Period) -> Option<Finding> {
    let faults = &facts.faults;
    let limit = micros(facts.history.profile.expiry) + facts.ttl * 3;

    // Slide a window of that length over the vacancy. A shorter vacancy has no window.
    let mut windows = Vec::new();
    for start in (vacant.from..vacant.to.saturating_sub(limit)).step_by(WINDOW_STEP) {
        windows.push(Period::new(start, start + limit));
    }
    let first_window = *windows.first()?;

    // A window is calm if any client should have had a quorum throughout it.
    windows.retain(|window| faults.lives.keys().any(|client| faults.is_calm(*client, *window)));
    let calm_window = least_excused(facts, &windows);
    let deadline = calm_window.unwrap_or(first_window).to;
    let excuse =
        if calm_window.is_none() { Some(Excuse::Outage) } else { set_back(facts, deadline) };

    let period = Period::new(vacant.from, deadline);
    let text = format!("{lock} had no leader since {}", seconds(vacant.from));
    Some(Finding::new(Rule::ElectionHasLeader, period, text).of_lock(lock).unless(excuse))
}

/// Reports the clients and contended locks that never worked again after the faults had ended.
///
/// The runner waits for the same condition, and stops the clients once the limit has passed.
fn recovery(facts: &Facts<'_>) -> Option<Finding> {
    let healed = facts.entries().find(|entry| entry.event == Event::Healed)?.at;
    let mut running_clients = Vec::new();
    for (client, life) in &facts.faults.lives {
        if life.to > healed {
            running_clients.push(*client);
        }
    }

    let mut progress = Progress::new(&facts.history.plan, running_clients);
    for entry in facts.entries() {
        progress.observe(entry);
    }
    if progress.is_complete() {
        return None;
    }

    let Progress { clients, locks, .. } = &progress;
    let text = format!(
        "since the faults ended at {}, clients {clients:?} and locks {locks:?} had no grant",
        seconds(healed)
    );
    let end = facts.history.end();
    let finding =
        Finding::new(Rule::Recovery, Period::new(healed, end), text).unless(set_back(facts, end));
    Some(Finding { lock: locks.first().cloned(), client: clients.first().copied(), ..finding })
}
