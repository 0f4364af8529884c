//! Checks that clients report their state truthfully, spare a failing server, and leave nothing behind.

use std::collections::BTreeMap;

use super::{
    super::{
        fault::Effect,
        history::{Call, Entry, Event, History, Micros, Outcome, SECOND, micros},
        plan::{Recipe, Setting},
    },
    Excuse, Facts, Finding, Rule,
    faults::Span,
    progress::{probe, set_back},
    seconds,
};

/// Covers the interval between two inspections of a node, and the timeout of one.
const MAX_DISAGREEMENT: Micros = 10 * SECOND;
const MAX_CONFIRMATION: Micros = 6 * SECOND;
/// Allows more time if each request takes a whole timeout.
const MAX_WRONG_PROBES: u32 = 4;
/// How long an outage lasts before the clients must have slowed down.
const SLOWDOWN: Micros = 10 * SECOND;
/// The requests per second and node of a client's probes and retries.
const RETRIES: usize = 5;
/// The same for a recipe's waiters, which keep polling while reads succeed.
const POLLS: usize = 10;
/// The same for a held lock, whose renewal never pauses.
const RENEWALS: usize = 20;
/// A writer acquires and releases every slot of its lock.
const SWEEP: usize = 64 * 4;
/// The additional requests of a client that starts during an outage, until it has slowed down.
const STARTUP: usize = 200;
const REQUESTS_PER_CALL: usize = 3;
/// A waiter or a leader can outlast the other calls that a dead node has answered.
const MAX_LATE_RELEASES: usize = 4;
const MAX_GROWTH_KIB: u64 = 32 * 1024;

pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    let single = facts.entries().filter_map(|entry| check_entry(facts, entry));
    [single.collect(), readiness(facts), floods(facts), growth(facts), backlogs(facts)].concat()
}

fn check_entry(facts: &Facts<'_>, entry: &Entry) -> Option<Finding> {
    let (faults, client) = (&facts.faults, entry.client);
    let period = (entry.at.saturating_sub(facts.ttl), entry.at);
    let finding = |rule, text| Finding::new(rule, period, text).of_client(client);
    if let Event::Returned { outcome: Outcome::Rejected(error), .. }
    | Event::Exited { error: Some(error) } = &entry.event
    {
        let is_resume = matches!(entry.event, Event::Returned { call: Call::Resume, .. });
        let excuse =
            (is_resume && facts.history.plan.setting == Setting::OldAcl).then_some(Excuse::OldAcl);
        let text = format!("client {client} failed: {error}");
        Some(finding(Rule::NoPermanentError, text).unless(excuse))
    } else if let Event::Returned { call: Call::TryRunAlone, outcome: Outcome::Contended, .. } =
        entry.event
    {
        let text = format!("client {client} skipped its work on a name that no other call used");
        Some(
            finding(Rule::WorkIsNotSkipped, text)
                .unless(faults.released_retries(Some(client), period)),
        )
    } else if entry.event == Event::Ceased {
        let mut kills = faults.during(Effect::Killed, (0, entry.at));
        let has_crashed = !kills.any(|span| span.affects(client))
            && faults.lives.get(&client).is_none_or(|life| life.to > entry.at);
        has_crashed.then(|| finding(Rule::NoPermanentError, format!("client {client} crashed")))
    } else if let Event::Idle { requests: requests @ 1.. } = entry.event {
        let text = format!("client {client} still had {requests} requests or pending releases");
        let excuse = faults.outages((entry.at, entry.at)).next().map(|_| Excuse::Outage);
        Some(finding(Rule::Cleanup, text).unless(excuse))
    } else if let Event::Leftovers { locks } = &entry.event {
        leftovers(facts, entry.at, locks)
    } else {
        None
    }
}

fn leftovers(facts: &Facts<'_>, at: Micros, locks: &[String]) -> Option<Finding> {
    let faults = &facts.faults;
    let expiry = at.saturating_sub(micros(facts.history.profile.expiry));
    // A stall can hold back the last request of a client that has died meanwhile.
    let stalls = faults.during(Effect::Stall, (expiry, at));
    let recent = (stalls.map(|span| span.from).fold(expiry, Ord::min), at);
    // A client's shutdown gives up on a node after a few seconds.
    let has_given_up = |entry: &Entry| {
        let shutdown = (entry.at.saturating_sub(4 * SECOND), entry.at);
        matches!(entry.event, Event::Exited { .. })
            && (recent.0..at).contains(&entry.at)
            && faults.outages(shutdown).any(|span| span.affects(entry.client))
    };
    let effects = [Effect::Killed, Effect::Reordering, Effect::LostLocks];
    // Real servers can execute an abandoned request late, or give a dead holder's lease another TTL.
    let is_delayed = !facts.history.profile.is_virtual
        && faults.leave_no_quorum(faults.during(Effect::Stall, recent));
    let may_remain = is_delayed
        || effects.into_iter().any(|effect| faults.any(effect, recent))
        || facts.entries().any(has_given_up);
    let text = format!("{locks:?} were still held after all calls had ended");
    let finding = Finding::new(Rule::Cleanup, recent, text).of_lock(locks.first()?);
    Some(finding.unless(may_remain.then_some(Excuse::ExpiringKey).or(set_back(facts, at))))
}

/// `once` also holds its lock to find that the job has already run.
fn shows_a_grant(event: &Event) -> bool {
    matches!(
        event,
        Event::Granted { .. }
            | Event::Returned {
                call: Call::Acquire(Recipe::Once),
                outcome: Outcome::Unchanged,
                ..
            }
    )
}

fn readiness(facts: &Facts<'_>) -> Vec<Finding> {
    let (mut findings, mut readings) = (Vec::new(), BTreeMap::new());
    let mut wrong = BTreeMap::<_, (Micros, bool, u32)>::new();
    for entry in facts.entries() {
        let client = entry.client;
        if let Event::Ready(is_ready) = entry.event {
            readings.insert(client, is_ready);
        } else if shows_a_grant(&entry.event) {
            // A server that only refuses new names is neither ready nor unready.
            wrong.retain(|other, (_, is_ready, _)| *other != client || !*is_ready);
        }
        let Some((sent, outcome)) = probe(entry) else { continue };
        let reading = readings.remove(&client);
        let Some(is_ready) = reading.filter(|is_ready| *is_ready != (*outcome == Outcome::Ok))
        else {
            wrong.remove(&client);
            continue;
        };
        wrong.retain(|other, (_, was_ready, _)| *other != client || *was_ready == is_ready);
        let (since, _, probes) = wrong.entry(client).or_insert((entry.at, is_ready, 0));
        *probes += 1;
        let since = *since;
        // If writes time out, so do the two with which a client confirms that.
        let confirmation = (entry.at.saturating_sub(sent) * 2).min(MAX_CONFIRMATION);
        if entry.at > since + MAX_DISAGREEMENT + confirmation && *probes > MAX_WRONG_PROBES {
            wrong.remove(&client);
            // A client can record the end of a probe before the pause that delayed it.
            let mut stalls = facts.faults.during(Effect::Stall, (since, entry.at));
            if stalls.any(|span| span.is_observed() && span.affects(client)) {
                continue;
            }
            let text = format!(
                "is_ready() of client {client} was {is_ready} since {}, against every probe",
                seconds(since)
            );
            let finding = Finding::new(Rule::Readiness, (since, entry.at), text).of_client(client);
            // A server that cannot renew or release is not ready, even if it still grants new names.
            let is_impaired = (!is_ready && facts.faults.any(Effect::Stall, (since, since)))
                || facts.faults.any(Effect::Intermittent, (since, entry.at));
            let excuse = is_impaired.then_some(Excuse::Outage);
            findings.push(finding.unless(excuse));
        }
    }
    findings
}

/// Compares the requests during each long outage of all clients with what the clients were doing.
fn floods(facts: &Facts<'_>) -> Vec<Finding> {
    let History { plan, profile, .. } = facts.history;
    let check = |span: &Span| {
        let entries =
            || facts.entries().filter(|entry| (span.from + SLOWDOWN..span.to).contains(&entry.at));
        let mut samples = entries().filter_map(|entry| {
            if let Event::Requests(count) = entry.event { Some((entry.at, count)) } else { None }
        });
        let ((from, first), (to, last)) = (samples.next()?, samples.last()?);
        let is_total = !entries().filter_map(probe).any(|(_, outcome)| *outcome == Outcome::Ok);
        // Another fault can make the clients reconnect, and resend their requests.
        let mut stalls = facts.faults.during(Effect::Stall, (from, to));
        let is_alone = stalls.all(|other| other.from == span.from || other.is_observed());
        let calls = entries().filter(|entry| matches!(entry.event, Event::Returned { .. })).count();
        let held = facts.holds.iter().filter(|hold| hold.from < to && hold.to > from).count();
        let seconds = usize::try_from((to - from).div_ceil(SECOND)).ok()?;
        let may_read = usize::from(!span.fault.has(Effect::Refusal));
        let rate =
            plan.clients * (RETRIES + may_read * plan.recipes.len() * POLLS) + held * RENEWALS;
        let sweeps =
            may_read * usize::from(plan.recipes.contains(&Recipe::ReadWrite)) * plan.clients;
        let lives = facts.faults.lives.values();
        let starts = lives.filter(|life| (span.from..to).contains(&life.from)).count();
        let limit = rate * seconds + calls * REQUESTS_PER_CALL + sweeps * SWEEP + starts * STARTUP;
        let limit = u64::try_from(limit * profile.nodes).ok()?;
        let requests = last.saturating_sub(first);
        let text = format!("the failing servers got {requests} requests, and the limit is {limit}");
        let finding = Finding::new(Rule::BoundedRequests, (from, to), text);
        (is_total && is_alone && requests > limit)
            .then(|| finding.unless(facts.faults.released_retries(None, (from, to))))
    };
    let stalls = facts.faults.during(Effect::Stall, (0, Micros::MAX));
    let is_global =
        |span: &&Span| span.fault.client.is_none() && span.fault.nodes.len() == profile.nodes;
    stalls.filter(is_global).filter_map(check).collect()
}

/// Compares each client's last sample of its memory with its first.
fn growth(facts: &Facts<'_>) -> Vec<Finding> {
    let mut samples = BTreeMap::new();
    for entry in facts.entries() {
        if let Event::Memory(kib) = entry.event {
            samples.entry(entry.client).or_insert([(entry.at, kib); 2])[1] = (entry.at, kib);
        }
    }
    let check = |(client, [(from, first), (to, last)]): (_, [(Micros, u64); 2])| {
        let text = format!("the memory of client {client} grew from {first} KiB to {last} KiB");
        let finding = Finding::new(Rule::Cleanup, (from, to), text).of_client(client);
        (last > first + MAX_GROWTH_KIB).then_some(finding)
    };
    samples.into_iter().filter_map(check).collect()
}

/// Finds pending releases that keep accumulating for a dead node.
fn backlogs(facts: &Facts<'_>) -> Vec<Finding> {
    // On etcd, all members report one count, which includes the releases in progress.
    if !facts.history.profile.is_virtual {
        return Vec::new();
    }

    let mut first_samples = BTreeMap::new();
    for entry in facts.entries() {
        let Event::Backlog { node, releases } = entry.event else { continue };
        let (from, first) =
            *first_samples.entry((entry.client, node)).or_insert((entry.at, releases));
        if releases > first + MAX_LATE_RELEASES {
            let text = format!(
                "the pending releases for dead node {node} grew from {first} to {releases}"
            );
            return vec![
                Finding::new(Rule::Cleanup, (from, entry.at), text).of_client(entry.client),
            ];
        }
    }
    Vec::new()
}
