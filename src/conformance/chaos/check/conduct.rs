//! Checks that clients report their state truthfully, spare a failing server, and leave nothing behind.

use std::collections::BTreeMap;

use super::{
    super::{
        fault::Effect,
        history::{Entry, Event, Micros, Outcome, SECOND},
        plan::Setting,
    },
    Excuse, Facts, Finding, Rule,
    progress::probe,
    seconds,
};

/// Covers two inspections of a node and their timeouts.
const MAX_DISAGREEMENT: Micros = 16 * SECOND;
/// How long an outage lasts before the clients must have slowed down.
const SLOWDOWN: Micros = 10 * SECOND;
/// Per second, client and node, for probes, reconnections, polls and repeated releases.
const BACKGROUND_REQUESTS: u64 = 12;
/// For each call that ends, and for each second of a held lock's renewal.
const REQUESTS_PER_CALL: u64 = 4;
const MAX_GROWTH_KIB: u64 = 32 * 1024;

pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    let single = facts.entries().filter_map(|entry| check_entry(facts, entry));
    single.chain(readiness(facts)).chain(floods(facts)).chain(growth(facts)).collect()
}

fn check_entry(facts: &Facts<'_>, entry: &Entry) -> Option<Finding> {
    let (faults, client) = (&facts.faults, entry.client);
    let period = (entry.at.saturating_sub(facts.ttl), entry.at);
    let finding = |rule, text| Finding::new(rule, period, text).of_client(client);
    if let Event::Returned { outcome: Outcome::Rejected(error), .. }
    | Event::Exited { error: Some(error) } = &entry.event
    {
        let excuse = (facts.history.plan.setting == Setting::OldAcl).then_some(Excuse::OldAcl);
        let text = format!("client {client} failed: {error}");
        Some(finding(Rule::NoPermanentError, text).unless(excuse.or(faults.released(&[client]))))
    } else if entry.event == Event::Ceased {
        let has_crashed = faults.lives.get(&client).is_none_or(|life| life.to > entry.at);
        has_crashed.then(|| finding(Rule::NoPermanentError, format!("client {client} crashed")))
    } else if let Event::Idle { requests: requests @ 1.. } = entry.event {
        let text = format!("client {client} still had {requests} requests or pending releases");
        let excuse = faults.outages((entry.at, entry.at)).next().map(|_| Excuse::Outage);
        Some(finding(Rule::Cleanup, text).unless(excuse))
    } else if let Event::Leftovers { locks } = &entry.event {
        let lock = locks.first()?;
        // A key can outlast its owner's fault by a TTL, or by the two of a ticket.
        let expiry = super::super::history::micros(facts.history.profile.expiry);
        let recent = (entry.at.saturating_sub(expiry + facts.ttl * 2), entry.at);
        let effects = [Effect::Killed, Effect::Reordering, Effect::Quarantine];
        let has_exited = |(id, life): (_, &super::faults::Life)| {
            let stop = (life.to, life.to + 4 * SECOND);
            life.to >= recent.0
                && faults.outages(stop).any(|span| span.affects(id))
                && facts.entries().any(|e| {
                    e.client == id && e.at < entry.at && matches!(e.event, Event::Exited { .. })
                })
        };
        let may_remain = effects.into_iter().any(|effect| faults.any(effect, recent))
            || faults.any(Effect::ClockSetBack, (0, entry.at))
            || faults.lives.iter().map(|(id, life)| (*id, life)).any(has_exited);
        let text = format!("{locks:?} were still held after all calls had ended");
        let finding = Finding::new(Rule::Cleanup, recent, text).of_lock(lock);
        Some(finding.unless(may_remain.then_some(Excuse::ExpiringKey).or(faults.any_released())))
    } else {
        None
    }
}

fn readiness(facts: &Facts<'_>) -> Vec<Finding> {
    let (mut findings, mut readings, mut wrong) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
    for entry in facts.entries() {
        let client = entry.client;
        if let Event::Ready(is_ready) = entry.event {
            readings.insert(client, is_ready);
        } else if let Event::Stalled { .. } = entry.event {
            wrong.remove(&client);
        }
        let Some((_, outcome)) = probe(entry) else { continue };
        let reading = readings.remove(&client);
        let Some(is_ready) = reading.filter(|is_ready| *is_ready != (*outcome == Outcome::Ok))
        else {
            wrong.remove(&client);
            continue;
        };
        let since = *wrong.entry(client).or_insert(entry.at);
        if entry.at > since + MAX_DISAGREEMENT {
            wrong.remove(&client);
            let text = format!(
                "is_ready() of client {client} was {is_ready} since {}, against every probe",
                seconds(since)
            );
            let finding = Finding::new(Rule::Readiness, (since, entry.at), text).of_client(client);
            findings.push(finding.unless(facts.faults.released(&[client])));
        }
    }
    findings
}

/// Compares the requests during each long outage of all clients with the calls that they made.
fn floods(facts: &Facts<'_>) -> Vec<Finding> {
    let (nodes, clients) = (facts.history.profile.nodes, facts.history.plan.clients);
    let outages = facts.faults.during(Effect::Stall, (0, Micros::MAX));
    let total =
        outages.filter(|span| span.fault.client.is_none() && span.fault.nodes.len() == nodes);
    let check = |span: &super::faults::Span| {
        let period = span.from + SLOWDOWN..span.to;
        let mut samples =
            facts.entries().filter(|entry| period.contains(&entry.at)).filter_map(|entry| {
                if let Event::Requests(count) = entry.event {
                    Some((entry.at, count))
                } else {
                    None
                }
            });
        let ((from, first), (to, last)) = (samples.next()?, samples.last()?);
        let length = (to - from).div_ceil(SECOND);
        let calls = facts.entries().filter(|entry| (from..=to).contains(&entry.at));
        let calls = calls.filter(|entry| matches!(entry.event, Event::Returned { .. })).count();
        let held = facts.holds.iter().filter(|hold| hold.from < to && hold.to > from).count();
        let [nodes, clients, calls, held] =
            [nodes, clients, calls, held].map(|count| u64::try_from(count).unwrap());
        let limit = nodes
            * (clients * length * BACKGROUND_REQUESTS
                + (calls + held * length) * REQUESTS_PER_CALL);
        let requests = last.saturating_sub(first);
        let text = format!("the failing servers got {requests} requests, and the limit is {limit}");
        let finding = Finding::new(Rule::BoundedRequests, (from, to), text);
        (requests > limit).then(|| finding.unless(facts.faults.any_released()))
    };
    total.filter_map(check).collect()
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
