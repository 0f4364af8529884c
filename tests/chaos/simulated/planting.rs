//! Measures the width of the checker's excuses: plants one violation at a random moment of a
//! history, and tests whether the checker reports it. Shared with `tests/chaos`.

use std::collections::BTreeMap;

use quorumlock::conformance::chaos::{
    Call, ClientId, Entry, Event, History, Id, Micros, Mode, Outcome, Recipe, Rule, SECOND,
    Setting, check, micros, workload::Dice,
};
use serde::{Deserialize, Serialize};

/// Returns the changed entries, or `None` if the violation is impossible at that moment.
type Plant = fn(&Site<'_>) -> Option<Vec<Entry>>;

const KINDS: [(&str, Rule, Plant); 10] = [
    ("second holder", Rule::Exclusion, second_holder),
    ("repeated token", Rule::IncreasingTokens, repeated_token),
    ("reader beside a writer", Rule::Exclusion, reader_beside_writer),
    ("writer beside a reader", Rule::Exclusion, writer_beside_reader),
    ("reader with a writer's token", Rule::IncreasingTokens, stale_reader_token),
    ("lock lost while valid", Rule::HolderSurvives, lost_lock),
    ("lock not renewed", Rule::HolderSurvives, expired_lock),
    ("repeated job", Rule::JobRunsOnce, repeated_job),
    ("ticket ended early", Rule::TicketSurvives, ended_ticket),
    ("free lock refused", Rule::FreeLockIsGranted, refusals),
];

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Rate {
    pub(crate) planted: u64,
    pub(crate) reported: u64,
}

impl Rate {
    pub(crate) fn percent(self) -> u64 {
        self.reported * 100 / self.planted.max(1)
    }
}

/// The rate of each kind of violation.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Rates(pub(crate) BTreeMap<String, Rate>);

impl Rates {
    /// Tries each kind at this many moments before the faults end. The history's seed selects them.
    pub(crate) fn measure(history: &History, moments: usize) -> Self {
        let dice = Dice::new(history.plan.seed);
        let healed = history.entries.iter().find(|entry| entry.event == Event::Healed);
        let end = usize::try_from(healed.map_or(history.end(), |entry| entry.at)).unwrap();
        let known = check(history);
        let holds = kept_holds(history);

        let mut rates = Self::default();
        for _ in 0..moments {
            let at = dice.below(end.max(1)).try_into().unwrap();
            let site = Site { history, holds: &holds, dice: &dice, at };
            for (name, rule, plant) in KINDS {
                let Some(mut entries) = plant(&site) else { continue };
                entries.sort_by_key(|entry| entry.at);
                let History { plan, profile, .. } = history;
                let changed = History::new(plan.clone(), profile.clone(), entries);

                let is_reported = check(&changed).iter().any(|finding| {
                    finding.rule == rule && finding.excuse.is_none() && !known.contains(finding)
                });
                let rate = rates.0.entry(name.to_owned()).or_default();
                rate.planted += 1;
                rate.reported += u64::from(is_reported);
            }
        }
        rates
    }

    pub(crate) fn add(&mut self, other: &Self) {
        for (name, rate) in &other.0 {
            let sum = self.0.entry(name.clone()).or_default();
            sum.planted += rate.planted;
            sum.reported += rate.reported;
        }
    }
}

/// A hold that ended normally.
struct Hold<'a> {
    id: Id,
    lock: &'a str,
    mode: Mode,
    from: Micros,
    to: Micros,
}

fn kept_holds(history: &History) -> Vec<Hold<'_>> {
    let mut grants = BTreeMap::new();
    let mut holds = Vec::new();
    for entry in &history.entries {
        if let Event::Granted { hold, lock, mode, .. } = &entry.event {
            grants.insert(*hold, (&**lock, *mode, entry.at));
        } else if let Event::Ended { hold: id, is_lost: false } = entry.event {
            holds.extend(grants.get(&id).map(|&(lock, mode, from)| Hold {
                id,
                lock,
                mode,
                from,
                to: entry.at,
            }));
        }
    }
    holds
}

/// A moment of a history.
struct Site<'a> {
    history: &'a History,
    holds: &'a [Hold<'a>],
    dice: &'a Dice,
    at: Micros,
}

impl Site<'_> {
    /// Returns the entries before the moment, starting with the latest.
    fn past(&self) -> impl Iterator<Item = &Entry> {
        self.history.entries.iter().rev().skip_while(|entry| entry.at >= self.at)
    }

    fn current_hold(&self, mode: Mode) -> Option<&Hold<'_>> {
        let holds = self.holds.iter().filter(|hold| hold.from < self.at && self.at < hold.to);
        let holds: Vec<_> = holds.filter(|hold| hold.mode == mode).collect();
        if holds.is_empty() { None } else { Some(self.dice.pick(&holds)) }
    }

    /// Returns the client that was last active, apart from `other`.
    fn client_beside(&self, other: ClientId) -> Option<ClientId> {
        self.past().map(|entry| entry.client).find(|client| ![0, other].contains(client))
    }

    fn grant(&self, hold: Id, lock: &str, mode: Mode) -> Event {
        let until = self.at + micros(self.history.plan.ttl);
        let lock = lock.to_owned();
        Event::Granted { hold, lock, mode, token: None, since: self.at, until }
    }

    fn with(&self, client: ClientId, events: impl IntoIterator<Item = Event>) -> Vec<Entry> {
        let added = events.into_iter().map(|event| Entry { at: self.at, client, event });
        self.history.entries.iter().cloned().chain(added).collect()
    }

    /// Removes the hold's entries after the moment, and reports its loss at `lost`.
    fn lose(&self, hold: Id, lost: Micros) -> Option<Vec<Entry>> {
        if self.history.plan.setting == Setting::WithoutRenewal {
            return None;
        }
        let mut entries = self.history.entries.clone();
        entries.retain(|entry| entry.at < self.at || entry.event.hold() != Some(hold));
        entries.push(Entry {
            at: lost,
            client: hold.0,
            event: Event::Ended { hold, is_lost: true },
        });
        Some(entries)
    }
}

fn second_holder(site: &Site<'_>) -> Option<Vec<Entry>> {
    intruder(site, Mode::Exclusive, Mode::Exclusive)
}

fn reader_beside_writer(site: &Site<'_>) -> Option<Vec<Entry>> {
    intruder(site, Mode::Exclusive, Mode::Read)
}

fn writer_beside_reader(site: &Site<'_>) -> Option<Vec<Entry>> {
    intruder(site, Mode::Read, Mode::Exclusive)
}

/// Grants a lock in the mode `granted` while another client has it in the mode `current`.
fn intruder(site: &Site<'_>, current: Mode, granted: Mode) -> Option<Vec<Entry>> {
    let first = site.current_hold(current)?;
    let hold = (site.client_beside(first.id.0)?, u32::MAX);
    let ended = Event::Ended { hold, is_lost: false };
    Some(site.with(hold.0, [site.grant(hold, first.lock, granted), ended]))
}

fn repeated_token(site: &Site<'_>) -> Option<Vec<Entry>> {
    repeat_token(site, Mode::Exclusive)
}

fn stale_reader_token(site: &Site<'_>) -> Option<Vec<Entry>> {
    repeat_token(site, Mode::Read)
}

/// Gives the next holder in the mode `wanted` the token of its lock's previous writer.
fn repeat_token(site: &Site<'_>, wanted: Mode) -> Option<Vec<Entry>> {
    let mut entries = site.history.entries.clone();
    let mut written = BTreeMap::new();
    for entry in &mut entries {
        let Event::Granted { lock, mode, token: Some(token), .. } = &mut entry.event else {
            continue;
        };
        if let Some(previous) = written.get(lock)
            && *mode == wanted
            && entry.at >= site.at
        {
            *token = *previous;
            return Some(entries);
        }
        if *mode == Mode::Exclusive {
            written.insert(lock.clone(), *token);
        }
    }
    None
}

fn lost_lock(site: &Site<'_>) -> Option<Vec<Entry>> {
    site.lose(site.current_hold(Mode::Exclusive)?.id, site.at)
}

fn expired_lock(site: &Site<'_>) -> Option<Vec<Entry>> {
    let current = site.current_hold(Mode::Exclusive)?;
    let until = site.past().find_map(|entry| match entry.event {
        Event::Granted { hold, until, .. } | Event::Renewed { hold, until }
            if hold == current.id =>
        {
            Some(until)
        }
        _ => None,
    })?;
    if until < current.to { site.lose(current.id, until) } else { None }
}

fn repeated_job(site: &Site<'_>) -> Option<Vec<Entry>> {
    let recorded = site.past().find(|entry| matches!(entry.event, Event::JobRecorded { .. }))?;
    let first = site.holds.iter().find(|hold| Some(hold.id) == recorded.event.hold())?;
    let hold = (site.client_beside(first.id.0)?, u32::MAX);
    let started = Event::JobStarted { hold, occurrence: 0 };
    let ended = Event::Ended { hold, is_lost: false };
    Some(site.with(hold.0, [site.grant(hold, first.lock, Mode::Exclusive), started, ended]))
}

fn ended_ticket(site: &Site<'_>) -> Option<Vec<Entry>> {
    let mut unexpired = site.past().filter_map(|entry| match entry.event {
        Event::Detached { hold, until, .. } if until > site.at => Some(hold),
        _ => None,
    });
    let ticket = unexpired
        .find(|&ticket| site.past().all(|entry| entry.event != Event::Resuming { ticket }))?;
    let gone = Event::Resumed { ticket, hold: None, outcome: Outcome::Gone };
    Some(site.with(site.client_beside(ticket.0)?, [Event::Resuming { ticket }, gone]))
}

/// Turns at least 5 s of one client's successful probes into failures.
fn refusals(site: &Site<'_>) -> Option<Vec<Entry>> {
    let client = site.client_beside(0)?;
    // Every moment of the initial quarantine would select the same probes, those of the first faults.
    site.past().find(|entry| entry.event.is_granted_probe())?;

    let mut entries = site.history.entries.clone();
    let mut first = None;
    for entry in entries.iter_mut().filter(|entry| entry.client == client && entry.at >= site.at) {
        let Event::Returned { call: Call::Acquire(Recipe::Probe), since, outcome } =
            &mut entry.event
        else {
            continue;
        };
        if *outcome != Outcome::Ok {
            return None;
        }
        *outcome = Outcome::Unavailable(String::new());
        if *since >= *first.get_or_insert(*since) + 5 * SECOND {
            return Some(entries);
        }
    }
    None
}
