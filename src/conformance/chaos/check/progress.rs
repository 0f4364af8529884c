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
    Excuse, Facts, Finding, Rule, seconds,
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
            self.holds.extend(self.locks.contains(lock).then(|| (*hold, lock.clone())));
        } else if entry.event == Event::Healed {
            self.since = entry.at;
        }
        if entry.at <= self.since {
            return;
        }
        if let Event::Granted { hold, .. } | Event::Renewed { hold, .. } = &entry.event {
            self.holds.get(hold).map(|lock| self.locks.remove(lock));
        } else if probe(entry).is_some_and(|(_, outcome)| *outcome == Outcome::Ok) {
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
    let (mut series, mut open) = (Vec::new(), BTreeMap::<ClientId, Vec<_>>::new());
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
    let check = |(client, probes): (ClientId, Vec<(Micros, Micros)>)| {
        let windows = probes.iter().filter_map(|first| {
            let last = probes.iter().find(|last| last.0 >= first.0 + MIN_FAILURE)?;
            Some((first.0, last.1))
        });
        let windows: Vec<_> = windows.collect();
        let calm = windows.iter().filter(|window| facts.faults.is_calm(client, **window));
        let calm = calm.min_by_key(|window| set_back(facts, window.1).is_some());
        let period = *calm.or(windows.first())?;
        let text =
            format!("client {client} could not acquire a new name since {}", seconds(period.0));
        // A new name has no lock to expire, so a clock can only prolong a quarantine.
        let quarantines = facts.faults.during(Effect::Quarantine, (0, period.1));
        let excuse = if calm.is_none() {
            Some(Excuse::Outage)
        } else if facts.faults.leave_no_quorum(quarantines) {
            set_back(facts, period.1)
        } else {
            None
        };
        Some(Finding::new(Rule::FreeLockIsGranted, period, text).of_client(client).unless(excuse))
    };
    failed_probes(facts.history).into_iter().filter_map(check).collect()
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
    let History { plan, profile, .. } = facts.history;
    if !plan.recipes.contains(&Recipe::Election) {
        return Vec::new();
    }
    let (lock, limit) = (plan.lock(Recipe::Election), micros(profile.expiry) + facts.ttl * 3);
    let terms =
        facts.holds.iter().filter(|hold| hold.lock == lock).map(|hold| (hold.from, hold.to));
    let end = facts.faults.lives.values().map(|life| life.to).max().unwrap_or_default();
    let (mut findings, mut vacant_since) = (Vec::new(), 0);
    for (from, to) in terms.chain([(end, 0)]) {
        let starts = (vacant_since..from.saturating_sub(limit)).step_by(500_000);
        let mut windows = starts.map(|start| (start, start + limit)).peekable();
        if let Some(first) = windows.peek().copied() {
            let is_calm =
                |window: &_| facts.faults.lives.keys().any(|id| facts.faults.is_calm(*id, *window));
            let calm =
                windows.filter(is_calm).min_by_key(|window| set_back(facts, window.1).is_some());
            let period = (vacant_since, calm.unwrap_or(first).1);
            let text = format!("{lock} had no leader since {}", seconds(vacant_since));
            let excuse = (calm.is_none().then_some(Excuse::Outage)).or(set_back(facts, period.1));
            findings.push(
                Finding::new(Rule::ElectionHasLeader, period, text).of_lock(&lock).unless(excuse),
            );
        }
        vacant_since = vacant_since.max(to);
    }
    findings
}

/// The runner waits for the same condition, and stops the clients once the limit has passed.
fn recovery(facts: &Facts<'_>) -> Option<Finding> {
    let healed = facts.entries().find(|entry| entry.event == Event::Healed)?.at;
    let running = facts.faults.lives.iter().filter(|(_, life)| life.to > healed);
    let mut progress = Progress::new(&facts.history.plan, running.map(|(id, _)| *id).collect());
    facts.entries().for_each(|entry| progress.observe(entry));
    let Progress { clients, locks, .. } = &progress;
    let text = format!(
        "since the faults ended at {}, clients {clients:?} and locks {locks:?} had no grant",
        seconds(healed)
    );
    let end = facts.history.end();
    let finding = Finding::new(Rule::Recovery, (healed, end), text).unless(set_back(facts, end));
    let finding =
        Finding { lock: locks.first().cloned(), client: clients.first().copied(), ..finding };
    (!progress.is_complete()).then_some(finding)
}
