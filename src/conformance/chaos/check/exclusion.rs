//! Checks mutual exclusion, permits, readers and tokens.
//!
//! A *hold* is one client's use of one guard. `facts.holds` lists them in the order of their grants.
//! A violation that a fault explains is still reported, with the [`Excuse`] that `unless` attaches.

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

    // Per lock, the holds that have not ended, the latest writer with a token, and the readers with
    // one since that writer.
    let mut active: BTreeMap<&str, Vec<&Hold<'_>>> = BTreeMap::new();
    let mut latest_fenced: BTreeMap<&str, &Hold<'_>> = BTreeMap::new();
    let mut fenced_readers: BTreeMap<&str, Vec<&Hold<'_>>> = BTreeMap::new();
    for hold in &facts.holds {
        // A guard that was never valid overlaps nothing.
        let was_granted_expired = hold.valid_until == hold.granted_at;
        if was_granted_expired {
            findings.extend(report_expired_grant(facts, hold));
            continue;
        }

        let others = active.entry(hold.lock).or_default();
        others.retain(|other| other.held_until > hold.granted_at);
        findings.extend(overlap(facts, others, hold));
        others.push(hold);

        if hold.token.is_none() {
            continue;
        }

        // Every token exceeds the previous writer's. A writer's also exceeds those of the readers
        // in between, which have no order among themselves.
        let writer = latest_fenced.get(hold.lock);
        findings.extend(writer.and_then(|writer| stale_token(facts, writer, hold)));
        let readers = fenced_readers.entry(hold.lock).or_default();
        if hold.mode == Mode::Read {
            readers.push(hold);
        } else {
            findings
                .extend(readers.drain(..).filter_map(|reader| stale_token(facts, reader, hold)));
            latest_fenced.insert(hold.lock, hold);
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
    Finding::new(Rule::WorkEndsWithGuard, Period::new(hold.granted_at, at), text).of_lock(hold.lock)
}

/// Finds a holder that a confirmed release should have revealed.
fn hidden_holder(facts: &Facts<'_>, hold: &Hold<'_>) -> Option<Finding> {
    if matches!(hold.mode, Mode::Permit(_)) {
        return None;
    }

    // Find a valid, conflicting hold of the same lock that began during the work.
    let first_later = facts.holds.partition_point(|other| other.granted_at <= hold.granted_at);
    let other = facts.holds[first_later..]
        .iter()
        .take_while(|other| other.granted_at < hold.work_ended)
        .filter(|other| hold.mode == Mode::Exclusive || other.mode == Mode::Exclusive)
        .find(|other| other.lock == hold.lock && other.was_ever_valid())?;

    // A fault can have taken the lock from either holder.
    let overlap_began = other.granted_at;
    let excuse = taken_from(facts, hold, overlap_began).or(taken_from(facts, other, overlap_began));

    let first_requested_at = hold.requested_at.min(other.requested_at);
    let period = Period::new(first_requested_at, hold.work_ended);
    let text =
        format!("{:?} released {} with Ok after {:?} had held it", hold.id, hold.lock, other.id);
    Some(Finding::new(Rule::ReleaseResult, period, text).of_lock(hold.lock).unless(excuse))
}

/// Reports a guard that had expired when its call returned.
fn report_expired_grant(facts: &Facts<'_>, hold: &Hold<'_>) -> Option<Finding> {
    // In real time, the process can be paused between the call's return and its record.
    if !facts.history.profile.is_virtual {
        return None;
    }

    let text = format!("client {} received an expired guard for {}", hold.client(), hold.lock);
    Some(Finding::new(Rule::ValidGrant, hold.acquisition(), text).of_lock(hold.lock))
}

/// Reports `hold` if its mode forbids sharing the lock with `others`, the holds of the same lock
/// that were still active at its grant.
pub(super) fn overlap(facts: &Facts<'_>, others: &[&Hold<'_>], hold: &Hold<'_>) -> Option<Finding> {
    let is_allowed = match hold.mode {
        Mode::Exclusive => others.is_empty(),
        Mode::Read => others.iter().all(|other| other.mode == Mode::Read),
        Mode::Permit(permits) => others.len() < permits,
    };
    if is_allowed {
        return None;
    }

    let first_requested_at =
        others.iter().map(|other| other.requested_at).fold(hold.requested_at, Ord::min);
    let period = Period::new(first_requested_at, hold.granted_at);
    let ids: Vec<_> = others.iter().map(|other| other.id).collect();
    let text = format!("{} was granted to {:?} while {ids:?} held it", hold.lock, hold.id);

    let excuse = excuse_conflicts(facts, others, hold, period);
    Some(Finding::new(Rule::Exclusion, period, text).of_lock(hold.lock).unless(excuse))
}

/// Returns an excuse if every conflict between `hold` and `others` has one.
///
/// Each reader keeps a writer out by itself, so a fault that took the lock from one reader does not
/// explain an overlap with another. Nor does it explain why a new reader met a writer.
fn excuse_conflicts(
    facts: &Facts<'_>,
    others: &[&Hold<'_>],
    hold: &Hold<'_>,
    period: Period,
) -> Option<Excuse> {
    let (readers, writers): (Vec<_>, Vec<_>) =
        others.iter().copied().partition(|other| other.mode == Mode::Read);

    let mut excuse = None;
    if hold.mode != Mode::Read {
        for reader in readers {
            excuse = Some(excuse_overlap(facts, &[reader], hold, period)?);
        }
    }
    if !writers.is_empty() {
        excuse = Some(excuse_overlap(facts, &writers, hold, period)?);
    }
    excuse
}

/// Returns the excuse, if any, for granting `hold` while `others` held the lock. `period` covers all
/// their acquisitions.
pub(super) fn excuse_overlap(
    facts: &Facts<'_>,
    others: &[&Hold<'_>],
    hold: &Hold<'_>,
    period: Period,
) -> Option<Excuse> {
    // A client that had acquired a lock before the file was deleted must detect that by itself.
    let had_to_detect_loss = facts.faults.witnessed_losses(hold.client(), period);

    // Look for a fault that may have taken the lock from one of the holders. That includes the new
    // holder, whose first votes a fault can expire before its grant.
    for holder in others.iter().copied().chain([hold]) {
        match taken_from(facts, holder, hold.granted_at) {
            Some(Excuse::DeletedFile) if had_to_detect_loss => {}
            Some(excuse) => return Some(excuse),
            None => {}
        }
    }
    None
}

/// Reports `hold` if its fencing token does not exceed that of `previous`, an earlier hold
/// of the same lock. The finding has an excuse if a fault explains the order.
fn stale_token(facts: &Facts<'_>, previous: &Hold<'_>, hold: &Hold<'_>) -> Option<Finding> {
    let earlier = previous.token?;
    let later = hold.token?;
    if later > earlier {
        return None;
    }

    let first_requested_at = previous.requested_at.min(hold.requested_at);
    let period = Period::new(first_requested_at, hold.granted_at);
    let excuse = excuse_stale_token(facts, previous, hold, period);
    let text = format!("token {later} of {} followed token {earlier}", hold.lock);
    Some(Finding::new(Rule::IncreasingTokens, period, text).of_lock(hold.lock).unless(excuse))
}

/// Returns the excuse, if any, for the token of `hold` not exceeding that of `previous`. `period`
/// covers both acquisitions.
pub(super) fn excuse_stale_token(
    facts: &Facts<'_>,
    previous: &Hold<'_>,
    hold: &Hold<'_>,
    period: Period,
) -> Option<Excuse> {
    let faults = &facts.faults;
    if faults.any(Effect::UndetectedLoss, period) {
        return Some(Excuse::RevertedTokens);
    }

    // After a detected data loss, tokens restart from the current time. They therefore still
    // increase, unless a clock was changed too.
    let before_grant = Period::until(hold.granted_at);
    let was_clock_changed = faults.any(Effect::ClockSetBack, before_grant)
        || faults.any(Effect::ClockJump, before_grant);
    if was_clock_changed && is_token_lost(facts, previous, period) {
        return Some(Excuse::ClockBehind);
    }

    // If the two calls overlap, the guard that the servers granted first can have been returned
    // last. That requires a fault that took the lock from its first holder, and cannot explain
    // equal tokens.
    let calls_overlap = hold.requested_at <= previous.granted_at;
    let may_be_swapped = calls_overlap && hold.token != previous.token;
    if may_be_swapped { broken_during(facts, hold.lock, period) } else { None }
}

/// Whether the nodes that lost the token, and those that missed it, leave no quorum.
fn is_token_lost(facts: &Facts<'_>, hold: &Hold<'_>, period: Period) -> bool {
    let faults = &facts.faults;
    let missed = faults.absences(hold.client(), hold.acquisition());
    faults.any(Effect::LostRecords, period)
        && faults.leave_no_quorum(faults.during(Effect::LostRecords, period).chain(missed))
}
