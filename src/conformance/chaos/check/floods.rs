//! Compares the requests during each long outage of all clients with what the clients were doing.

use std::collections::BTreeSet;

use super::{
    super::{
        fault::Effect,
        history::{Call, Entry, Event, History, Micros, SECOND},
        plan::Recipe,
    },
    Facts, Finding, Rule,
    faults::{Period, Span},
};

/// How long an outage lasts before the clients must have slowed down.
const SLOWDOWN: Micros = 10 * SECOND;
/// The requests per second and node of a client's probes and retries.
const RETRIES_PER_SECOND: usize = 5;
/// The same for a recipe's waiters, which keep polling while reads succeed.
const POLLS_PER_SECOND: usize = 10;
/// The same for a held lock, whose renewal never pauses.
const RENEWALS_PER_SECOND: usize = 20;
/// A replica that leads partitions holds these locks, but gets no guards for them.
const LOCKS_PER_MEMBER: usize = 2;
/// The additional requests of a client that starts during an outage, until it has slowed down.
const REQUESTS_PER_STARTUP: usize = 200;
const REQUESTS_PER_CALL: usize = 3;

pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    let nodes = facts.history.profile.nodes;
    let stalls = facts.faults.during(Effect::Stall, Period::until(Micros::MAX));
    stalls
        .filter(|span| span.fault.client.is_none() && span.fault.nodes.len() == nodes)
        .filter_map(|outage| flood(facts, outage))
        .collect()
}

/// Reports an outage in which the clients sent too many requests instead of backing off. Only the
/// part of the outage after `SLOWDOWN` counts.
fn flood(facts: &Facts<'_>, outage: &Span) -> Option<Finding> {
    let backoff_period = outage.from + SLOWDOWN..outage.to;
    let entries: Vec<_> =
        facts.entries().filter(|entry| backoff_period.contains(&entry.at)).collect();

    // If the servers still grant locks, the clients need not slow down.
    if entries.iter().any(|entry| entry.event.is_granted_probe()) {
        return None;
    }

    let (period, requests) = measure_requests(&entries)?;

    // The limit does not apply during another injected stall, which can make the clients reconnect
    // and resend their requests.
    let mut stalls = facts.faults.during(Effect::Stall, period);
    let has_other_injected_stall =
        stalls.any(|other| other.from != outage.from && !other.is_observed());
    if has_other_injected_stall {
        return None;
    }

    let returned_calls =
        entries.iter().filter(|entry| matches!(entry.event, Event::Returned { .. })).count();
    let limit = request_limit(facts, outage, period, returned_calls)?;
    if requests <= limit {
        return None;
    }

    let text = format!("the failing servers got {requests} requests, and the limit is {limit}");
    Some(Finding::new(Rule::BoundedRequests, period, text))
}

/// Returns the period from the first sample of the servers' request counter to the last, and the
/// number of requests in it. Returns `None` if `entries` has fewer than two samples.
fn measure_requests(entries: &[&Entry]) -> Option<(Period, u64)> {
    let mut samples = entries.iter().filter_map(|entry| {
        let Event::Requests(total) = entry.event else { return None };
        Some((entry.at, total))
    });
    let (from, first_total) = samples.next()?;
    let (to, last_total) = samples.next_back()?;
    Some((Period::new(from, to), last_total.saturating_sub(first_total)))
}

/// Returns how many requests the nodes may receive in total during `period`, a part of `outage`.
/// `returned_calls` counts the clients' finished API calls. Returns `None` if an integer conversion
/// fails.
fn request_limit(
    facts: &Facts<'_>,
    outage: &Span,
    period: Period,
    returned_calls: usize,
) -> Option<u64> {
    let History { plan, profile, .. } = facts.history;
    let Period { from, to } = period;
    let held_locks =
        facts.holds.iter().filter(|hold| hold.granted_at < to && hold.held_until > from).count();
    let client_lives = facts.faults.lives.values();
    let started_clients =
        client_lives.filter(|life| (outage.from..to).contains(&life.from)).count();

    // Each node may receive a steady rate of requests, plus a fixed number.
    let mut per_second = plan.clients * RETRIES_PER_SECOND + held_locks * RENEWALS_PER_SECOND;
    let mut one_off = returned_calls * REQUESTS_PER_CALL + started_clients * REQUESTS_PER_STARTUP;

    // Unless the servers refuse even reads, the waiters of each recipe keep polling.
    let reads_can_succeed = !outage.fault.has(Effect::Refusal);
    if reads_can_succeed {
        per_second += plan.clients * plan.recipes.len() * POLLS_PER_SECOND;
    }

    // The membership locks of partitions expire within one TTL of the outage's start.
    let membership_locks = partition_members(facts, outage, from) * LOCKS_PER_MEMBER;
    let expiry = to.min(outage.from + facts.ttl);
    one_off += membership_locks * RENEWALS_PER_SECOND * seconds_between(from, expiry)?;

    let per_node = per_second * seconds_between(from, to)? + one_off;
    u64::try_from(per_node * profile.nodes).ok()
}

/// Rounds up, and returns 0 if `to` is not later than `from`.
fn seconds_between(from: Micros, to: Micros) -> Option<usize> {
    usize::try_from(to.saturating_sub(from).div_ceil(SECOND)).ok()
}

/// Counts the clients that began to lead partitions before `outage`, and still did at `time`.
fn partition_members(facts: &Facts<'_>, outage: &Span, time: Micros) -> usize {
    let mut members = BTreeSet::new();
    for entry in facts.entries().filter(|entry| entry.at < time) {
        if entry.event == Event::JoiningPartitions && entry.at < outage.from {
            members.insert(entry.client);
        } else if let Event::Returned { call: Call::Acquire(Recipe::Partitions), .. } = entry.event
        {
            members.remove(&entry.client);
        }
    }

    let lives = members.iter().filter_map(|client| facts.faults.lives.get(client));
    lives.filter(|life| life.to > time).count()
}
