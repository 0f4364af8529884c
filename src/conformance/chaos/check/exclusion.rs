//! Checks mutual exclusion, permits, readers and tokens.

use std::collections::BTreeMap;

use super::{
    super::{
        fault::Effect,
        history::{Event, Micros, Mode},
    },
    Excuse, Facts, Finding, Hold, Rule,
    assumptions::{broken_during, taken_from},
    faults::Period,
};

/// `facts.holds` must be sorted by start time, because each hold is compared with earlier ones.
pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = check_grants(facts);
    findings.extend(check_endings(facts));
    findings
}

/// Finds expired grants, forbidden overlaps, and tokens that do not increase.
fn check_grants(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();

    // Per lock, the holds that have not ended, and the latest one with a token.
    let mut active: BTreeMap<&str, Vec<&Hold<'_>>> = BTreeMap::new();
    let mut latest_fenced: BTreeMap<&str, &Hold<'_>> = BTreeMap::new();
    for hold in &facts.holds {
        // A guard that was never valid overlaps nothing.
        let was_granted_expired = hold.valid_until == hold.from;
        if was_granted_expired {
            findings.extend(expired_grant(facts, hold));
            continue;
        }

        let others = active.entry(hold.lock).or_default();
        others.retain(|other| other.to > hold.from);
        findings.extend(overlap(facts, others, hold));
        others.push(hold);

        if hold.token.is_some() {
            let previous = latest_fenced.insert(hold.lock, hold);
            findings.extend(previous.and_then(|previous| stale_token(facts, previous, hold)));
        }
    }
    findings
}

/// Finds work that outlived its guard, and releases that were confirmed despite another holder.
fn check_endings(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for entry in facts.entries() {
        if let Event::Outlived { hold } = entry.event {
            findings.extend(facts.hold(hold).map(|hold| stray_work(hold, entry.at)));
        } else if let Event::Confirmed { hold } = entry.event {
            findings.extend(facts.hold(hold).and_then(|hold| hidden_holder(facts, hold)));
        }
    }
    findings
}

fn stray_work(hold: &Hold<'_>, at: Micros) -> Finding {
    let text = format!("the token of hold {:?} was not cancelled when it ended", hold.id);
    Finding::new(Rule::WorkEndsWithGuard, (hold.from, at), text).of_lock(hold.lock)
}

/// Finds a holder that a confirmed release should have revealed.
fn hidden_holder(facts: &Facts<'_>, hold: &Hold<'_>) -> Option<Finding> {
    let later = &facts.holds[facts.holds.partition_point(|other| other.from <= hold.from)..];
    let mut during = later.iter().take_while(|other| other.from < hold.work_ended);
    let other = during.find(|other| other.lock == hold.lock && other.was_ever_valid())?;

    let period = (hold.since.min(other.since), hold.work_ended);
    let excuse = taken_from(facts, hold, other.from).or(taken_from(facts, other, other.from));
    let text =
        format!("{:?} released {} with Ok after {:?} had held it", hold.id, hold.lock, other.id);
    let finding = Finding::new(Rule::ReleaseResult, period, text).of_lock(hold.lock);
    (hold.mode == Mode::Exclusive).then(|| finding.unless(excuse))
}

/// In real time, the process can be paused between the call's return and its record.
fn expired_grant(facts: &Facts<'_>, hold: &Hold<'_>) -> Option<Finding> {
    let text = format!("client {} received an expired guard for {}", hold.client(), hold.lock);
    let finding = Finding::new(Rule::ValidGrant, (hold.since, hold.from), text);
    facts.history.profile.is_virtual.then(|| finding.of_lock(hold.lock))
}

fn overlap(facts: &Facts<'_>, others: &[&Hold<'_>], hold: &Hold<'_>) -> Option<Finding> {
    let is_allowed = match hold.mode {
        Mode::Exclusive => others.is_empty(),
        Mode::Read => others.iter().all(|other| other.mode == Mode::Read),
        Mode::Permit(permits) => others.len() < permits,
    };
    if is_allowed {
        return None;
    }

    let period = (others.iter().map(|other| other.since).fold(hold.since, Ord::min), hold.from);
    let ids: Vec<_> = others.iter().map(|other| other.id).collect();
    let text = format!("{} was granted to {:?} while {ids:?} held it", hold.lock, hold.id);

    let must_quarantine = facts.history.profile.has_local_quarantine
        && facts.faults.witnessed_losses(hold.client(), period);
    // A fault can also expire an early vote of the later holder.
    let holders = others.iter().copied().chain([hold]);
    let excuse = holders
        .filter_map(|holder| taken_from(facts, holder, hold.from))
        .find(|excuse| *excuse != Excuse::TotalLoss || !must_quarantine);
    Some(Finding::new(Rule::Exclusion, period, text).of_lock(hold.lock).unless(excuse))
}

/// Reports `hold` if its fencing token does not exceed that of `previous`, the same lock's
/// preceding hold with a token. The finding has an excuse if a fault explains the order.
fn stale_token(facts: &Facts<'_>, previous: &Hold<'_>, hold: &Hold<'_>) -> Option<Finding> {
    let earlier = previous.token?;
    let later = hold.token?;
    if later > earlier {
        return None;
    }
    let faults = &facts.faults;
    let first_requested_at = previous.since.min(hold.since);
    let period = (first_requested_at, hold.from);

    // Data loss can explain a token that does not increase. An undetected loss is enough by itself.
    // After a detected loss, tokens restart from the current time, so a clock must be wrong too.
    let clock_steps = [Effect::ClockSetBack, Effect::ClockJump];
    let clock_may_be_behind = clock_steps.into_iter().any(|step| faults.any(step, (0, hold.from)));
    let excuse = if faults.any(Effect::UndetectedLoss, period) {
        Some(Excuse::RevertedTokens)
    } else if clock_may_be_behind && is_token_lost(facts, previous, period) {
        Some(Excuse::ClockBehind)
    } else {
        // If the two calls overlap, the guard that was granted first can have been returned last.
        // That requires a fault that took the lock from its first holder, and cannot explain equal
        // tokens.
        let calls_overlap = hold.since <= previous.from;
        let may_be_swapped = calls_overlap && earlier != later;
        if may_be_swapped { broken_during(facts, hold.lock, period) } else { None }
    };

    let text = format!("token {later} of {} followed token {earlier}", hold.lock);
    Some(Finding::new(Rule::IncreasingTokens, period, text).of_lock(hold.lock).unless(excuse))
}

/// Whether the nodes that lost the token, and those that missed it, leave no quorum.
fn is_token_lost(facts: &Facts<'_>, hold: &Hold<'_>, period: Period) -> bool {
    let faults = &facts.faults;
    let missed = faults.absences(hold.client(), (hold.since, hold.from));
    faults.any(Effect::LostRecords, period)
        && faults.leave_no_quorum(faults.during(Effect::LostRecords, period).chain(missed))
}
