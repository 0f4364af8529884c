//! Checks that a holder keeps its lock through the faults that the guarantees list.

use super::{
    super::{
        fault::Effect,
        history::{Micros, SECOND, micros},
        plan::Setting,
    },
    Excuse, Facts, Finding, Hold, Rule,
    faults::Span,
};

/// Restoring a key takes several round trips, which can use up a shorter TTL on a slow network.
const SLOW_RECLAIM: Micros = 3 * SECOND;

pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    let has_renewal = facts.history.plan.setting != Setting::WithoutRenewal;
    let check = |hold: &Hold<'_>| {
        let lost = hold.lost.filter(|_| has_renewal)?;
        let text = format!("{:?} lost {}", hold.id, hold.lock);
        let finding = Finding::new(Rule::HolderSurvives, (hold.since, lost), text);
        Some(finding.of_lock(hold.lock).unless(excuse(facts, hold, lost)))
    };
    facts.holds.iter().filter_map(check).collect()
}

fn excuse(facts: &Facts<'_>, hold: &Hold<'_>, lost: Micros) -> Option<Excuse> {
    let (faults, profile) = (&facts.faults, &facts.history.profile);
    // Only faults since the start of the last successful renewal can have prevented the next one.
    let last_ttl = (hold.until.min(lost).saturating_sub(facts.ttl * 11 / 10).max(hold.since), lost);
    let stalls =
        || faults.during(Effect::Stall, last_ttl).filter(|span| span.affects(hold.client()));
    let delays = || stalls().chain(faults.during(Effect::Latency, last_ttl));
    // Reconnecting counts towards a stall, and so does the time between two of them.
    let margin = if profile.is_virtual { SECOND * 7 / 10 } else { SECOND * 3 / 2 };
    let is_long =
        stalls().next().is_some() && extent(delays()) + margin >= micros(profile.survivable_stall);
    if is_long && faults.leave_no_quorum(delays()) {
        return Some(Excuse::LongStall);
    }
    let is_slow_after = |loss: &&Span| {
        let slow = faults.during(Effect::Latency, (loss.from, lost));
        faults.leave_no_quorum(slow.filter(|span| span.affects(hold.client())))
    };
    let is_too_slow = facts.ttl < SLOW_RECLAIM
        && faults
            .leave_no_quorum(faults.during(Effect::Quarantine, last_ttl).filter(is_slow_after));
    if is_too_slow || faults.leave_no_quorum(faults.during(Effect::LostLocks, (hold.since, lost))) {
        return Some(Excuse::NotReclaimable);
    }
    (faults.broken_assumption(hold.lock, (hold.since, lost)))
        .or(may_lack_keys(facts, hold, last_ttl.0, lost).then_some(Excuse::KeyMissingElsewhere))
        .or(faults.released(&[hold.client()]))
}

/// Returns the time from the first start to the last end.
fn extent<'a>(spans: impl Iterator<Item = &'a Span>) -> Micros {
    let (from, to) =
        spans.fold((Micros::MAX, 0), |(from, to), span| (from.min(span.from), to.max(span.to)));
    to.saturating_sub(from)
}

/// Whether a node failed while the lock may have been on a bare quorum: in the three renewal
/// intervals after its grant, or after another fault and the expiry of the keys that it left.
fn may_lack_keys(facts: &Facts<'_>, hold: &Hold<'_>, from: Micros, to: Micros) -> bool {
    let faults = &facts.faults;
    let failures = faults.outages((from, to));
    let mut failures = failures.filter(|span| !span.is_observed() && span.affects(hold.client()));
    facts.history.profile.nodes > 1
        && failures.any(|failure| {
            let before = (failure.from.saturating_sub(facts.ttl * 2), to);
            let is_other = |span: &Span| (span.from, &span.fault) != (failure.from, &failure.fault);
            hold.from + facts.ttl > failure.from
                || faults.outages(before).any(is_other)
                || faults.any(Effect::Killed, before)
        })
}
