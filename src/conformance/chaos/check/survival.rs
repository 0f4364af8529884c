//! Checks that a holder keeps its lock through the faults that the guarantees list.

use super::{
    super::{
        fault::Effect,
        history::{Event, Micros, SECOND, micros},
        plan::Setting,
    },
    Excuse, Facts, Finding, Hold, Rule,
    assumptions::taken_from,
    exclusion::overlap,
    faults::{Period, Span},
};

/// Restoring a key takes several round trips, which can use up a shorter TTL on a slow network.
const SLOW_RECLAIM: Micros = 3 * SECOND;

pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    if facts.history.plan.setting == Setting::WithoutRenewal {
        return Vec::new();
    }

    let mut findings = Vec::new();
    for hold in &facts.holds {
        let Some(lost) = hold.lost else { continue };
        let text = format!("{:?} lost {}", hold.id, hold.lock);
        let finding = Finding::new(Rule::HolderSurvives, (hold.requested_at, lost), text);
        findings.push(finding.of_lock(hold.lock).unless(excuse(facts, hold, lost)));
    }
    findings
}

fn excuse(facts: &Facts<'_>, hold: &Hold<'_>, lost: Micros) -> Option<Excuse> {
    // Only faults since the start of the last successful renewal can have prevented the next one.
    let recent = (hold.confirmed_before(lost, facts.ttl), lost);

    if was_revoked(facts, hold, lost) {
        Some(Excuse::Revoked)
    } else if is_long_stall(facts, hold, recent) {
        Some(Excuse::LongStall)
    } else if is_reclaim_too_slow(facts, hold, recent) {
        Some(Excuse::SlowReclaim)
    } else if facts.faults.leave_no_quorum(facts.faults.during(Effect::LostLocks, recent)) {
        Some(Excuse::NotReclaimable)
    } else if let Some(excuse) = taken_from(facts, hold, lost) {
        Some(excuse)
    } else if has_too_few_keys(facts, hold, recent) {
        Some(Excuse::KeyMissingElsewhere)
    } else if has_vote_expired_in_outage(facts, hold, recent) {
        Some(Excuse::NotReclaimable)
    } else {
        reclaimed_by_rival(facts, hold, recent)
    }
}

/// A revocation excuses the loss, but no overlap.
fn was_revoked(facts: &Facts<'_>, hold: &Hold<'_>, lost: Micros) -> bool {
    // During the wait, a revocation concerns the previous holder.
    let period = hold.attempted_at(facts.ttl)..=lost;
    let mut during = facts.entries().filter(|entry| period.contains(&entry.at));
    during.any(|entry| matches!(&entry.event, Event::Revoking { lock } if lock == hold.lock))
}

/// Returns the excuse for a second holder that has restored its own key in a quarantine. Only one of
/// the two can, so the other loses the lock.
fn reclaimed_by_rival(facts: &Facts<'_>, hold: &Hold<'_>, recent: Period) -> Option<Excuse> {
    let has_reclaimed = |rival: &Hold<'_>| {
        facts.faults.during(Effect::Quarantine, recent).any(|quarantine| {
            let period = quarantine.from.max(recent.0)..=recent.1;
            rival.renewal_requests(facts.ttl).any(|at| period.contains(&at))
        })
    };

    let rivals = facts.holds.iter().filter(|rival| rival.lock == hold.lock && rival.id != hold.id);
    rivals.filter(|rival| has_reclaimed(rival)).find_map(|rival| {
        let [first, second] =
            if rival.granted_at <= hold.granted_at { [rival, hold] } else { [hold, rival] };
        if first.held_until <= second.granted_at {
            return None;
        }
        overlap(facts, &[first], second)?.excuse
    })
}

/// Whether one node missed two renewals before its quarantine, so that its vote expired before the
/// holder could restore it, and the lock then ran out because other nodes stalled.
fn has_vote_expired_in_outage(facts: &Facts<'_>, hold: &Hold<'_>, recent: Period) -> bool {
    let (confirmed_at, lost_at) = recent;
    if !has_expired(facts, hold, lost_at) {
        return false;
    }

    let faults = &facts.faults;
    let is_long = |stall: &Span| {
        stall.to.min(lost_at).saturating_sub(stall.from.max(confirmed_at)) >= facts.ttl / 2
    };
    let stalls = || {
        let all = faults.during(Effect::Stall, recent);
        all.filter(|stall| !stall.is_observed() && stall.affects(hold.client()) && is_long(stall))
    };

    let until_first_retry = micros(facts.history.profile.quarantine) + retry_time(facts);
    faults.during(Effect::Quarantine, (hold.granted_at, lost_at)).any(|outage| {
        let renewals = hold.renewal_requests(facts.ttl);
        let missed = renewals.filter(|at| (outage.from..=outage.to).contains(at)).count();
        // A node that alone rules out a quorum cannot have missed a successful renewal.
        let is_minority_outage = outage.fault.nodes.len() == 1
            && outage.fault.has(Effect::Stall)
            && !faults.leave_no_quorum([outage].into_iter());
        is_minority_outage
            && missed >= 2
            && lost_at < outage.to + until_first_retry
            && faults.leave_no_quorum(stalls().chain([outage]))
    })
}

/// The longest delay until a holder repeats a failed renewal.
fn retry_time(facts: &Facts<'_>) -> Micros {
    facts.ttl / 5
}

/// Whether the validity ended after the holder had been without a quorum for half the TTL.
fn is_long_stall(facts: &Facts<'_>, hold: &Hold<'_>, recent: Period) -> bool {
    // This also ensures that `last_chance` starts before it ends.
    if !has_expired(facts, hold, recent.1) {
        return false;
    }

    let faults = &facts.faults;
    let profile = &facts.history.profile;

    let stalls = faults.during(Effect::Stall, recent).filter(|span| span.affects(hold.client()));
    let stalls: Vec<_> = stalls.collect();

    // Reconnecting counts towards a stall, and so does one retry on a slow network.
    let margin = if profile.is_virtual { SECOND * 7 / 10 } else { SECOND * 3 / 2 };
    let stalled = faults.time_without_quorum(&stalls, margin, recent);
    let mut latencies = faults.during(Effect::Latency, recent);
    let is_slow = stalled > 0 && latencies.any(|span| span.affects(hold.client()));
    let retry = if is_slow { retry_time(facts) } else { 0 };

    // A survivable stall can leave only a sixth of the TTL to renew, so a third is always enough.
    let last_chance = (hold.valid_until.saturating_sub(facts.ttl / 3 + retry), recent.1);
    let had_time_to_renew = faults.time_without_quorum(&stalls, margin, last_chance) == 0;

    !had_time_to_renew && stalled + retry >= micros(profile.survivable_stall)
}

/// Missing replies only end a lock together with its validity.
fn has_expired(facts: &Facts<'_>, hold: &Hold<'_>, at: Micros) -> bool {
    at + facts.ttl / 10 >= hold.valid_until
}

fn is_reclaim_too_slow(facts: &Facts<'_>, hold: &Hold<'_>, recent: Period) -> bool {
    let faults = &facts.faults;
    let slow_losses = faults.during(Effect::Quarantine, recent).filter(|loss| {
        let slow = faults.during(Effect::Latency, (loss.from, recent.1));
        faults.leave_no_quorum(slow.filter(|span| span.affects(hold.client())))
    });
    facts.ttl < SLOW_RECLAIM && faults.leave_no_quorum(slow_losses)
}

/// Whether the holder can have lost its lock because some nodes failed while others lacked its key,
/// so that no quorum was left. `recent` extends from the last grant or renewal to the loss.
fn has_too_few_keys(facts: &Facts<'_>, hold: &Hold<'_>, recent: Period) -> bool {
    let faults = &facts.faults;
    let client = hold.client();

    // This excuse needs a failed node, and another node that lacks the key.
    let failures = node_failures(facts, hold, recent);
    if facts.history.profile.nodes == 1 || failures.is_empty() {
        return false;
    }

    // Collect the faults that can have left a node without the holder's key.
    let mut missing_key_causes = missed_or_lost_keys(facts, hold, recent);

    // A rival that was killed or stalled before the grant can have left its own key on a node,
    // which keeps the holder's key out. That key takes one TTL to expire, and the holder takes
    // another to replace it, so only rivals within two TTLs before the loss count.
    let (_, lost_at) = recent;
    let rivals_since = lost_at.saturating_sub(facts.ttl * 2);
    if rivals_since < hold.granted_at {
        let before_grant = (rivals_since, hold.granted_at);
        if faults.has_killed_rival(client, before_grant) {
            // A killed rival can have left its key on any node.
            return true;
        }
        missing_key_causes.extend(faults.stalled_rivals(client, before_grant));
    }

    // If no node lacked the key, only the failures remain, and other excuses cover those.
    if missing_key_causes.is_empty() {
        return false;
    }
    faults.leave_no_quorum(missing_key_causes.into_iter().chain(failures))
}

/// Returns the faults in which a node missed the grant of `hold` or lost its key, and which may
/// still have been unrepaired during `recent`, from the last grant or renewal to the lock's loss.
fn missed_or_lost_keys<'a>(facts: &'a Facts<'_>, hold: &Hold<'_>, recent: Period) -> Vec<&'a Span> {
    let faults = &facts.faults;
    let (confirmed_at, lost_at) = recent;

    // Renewals copy the key to a recovered node within one TTL, so faults that ended earlier do not
    // count.
    let unrepaired_since = confirmed_at.saturating_sub(facts.ttl);

    // Only injected faults count. A stall that a client observed itself covers all nodes, so it
    // would always leave no quorum.
    let missed_grants = faults
        .absences(hold.client(), (hold.requested_at, hold.granted_at))
        .filter(|span| !span.is_observed() && span.to >= unrepaired_since);
    let key_losses = faults
        .outages((unrepaired_since, lost_at))
        .filter(|span| span.fault.has(Effect::LostLocks));
    missed_grants.chain(key_losses).collect()
}

/// Returns the faults in which a node lost the holder's key. A long injected stall also counts, but
/// only if the validity ran out, because missing replies cannot end a lock earlier.
fn node_failures<'a>(facts: &'a Facts<'_>, hold: &Hold<'_>, recent: Period) -> Vec<&'a Span> {
    let mut failures: Vec<_> = facts.faults.during(Effect::LostLocks, recent).collect();
    if has_expired(facts, hold, recent.1) {
        let stalls = facts.faults.during(Effect::Stall, recent);
        let stalls = stalls.filter(|span| !span.is_observed() && span.affects(hold.client()));
        failures.extend(stalls.filter(|span| span.to - span.from > facts.ttl / 4));
    }
    failures
}
