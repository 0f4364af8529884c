//! Finds the faults that break an assumption of mutual exclusion.

use super::{
    super::{
        fault::Effect,
        history::{ClientId, Micros},
    },
    Excuse, Facts, Hold,
    faults::{Period, Span},
};

/// Returns why the lock may have been taken from this holder by `at`.
///
/// A renewal proves that a quorum still had the lock, so the faults before it excuse nothing.
pub(super) fn taken_from(facts: &Facts<'_>, hold: &Hold<'_>, at: Micros) -> Option<Excuse> {
    let recent = Period::new(hold.confirmed_before(at, facts.ttl), at);
    find(facts, hold.lock, Some(hold.client()), hold.requested_at, recent)
}

/// Returns why a lock that is not renewed may have been taken in the period.
pub(super) fn broken_during(facts: &Facts<'_>, lock: &str, period: Period) -> Option<Excuse> {
    find(facts, lock, None, period.from, period)
}

/// Returns the excuse for a lock that was requested at `since`, and taken from its holder in the
/// `recent` period. `holder` is that holder's client, or `None` for any.
fn find(
    facts: &Facts<'_>,
    lock: &str,
    holder: Option<ClientId>,
    since: Micros,
    recent: Period,
) -> Option<Excuse> {
    let faults = &facts.faults;
    let since_request = Period::new(since, recent.to);

    if is_freed(facts, lock, holder, since, recent) {
        Some(Excuse::ForcedRelease)
    } else if faults.any(Effect::ClockJump, recent) {
        Some(Excuse::ClockJump)
    } else if faults.any(Effect::PausedLeader, recent) {
        Some(Excuse::PausedLeader)
    } else if was_left_behind(facts, holder, recent) {
        Some(Excuse::LaggingAddress)
    } else if faults.any(Effect::UndetectedLoss, recent) {
        Some(Excuse::UndetectedLoss)
    } else if faults.any(Effect::DeletedFile, recent) && has_new_client(facts, since_request) {
        Some(Excuse::DeletedFile)
    } else {
        None
    }
}

/// Whether another fault may have kept the holder's client from following a moved address in time.
fn was_left_behind(facts: &Facts<'_>, holder: Option<ClientId>, recent: Period) -> bool {
    let delays_holder = |span: &Span| {
        !span.fault.has(Effect::MovedAddress) && holder.is_none_or(|client| span.affects(client))
    };
    facts.faults.during(Effect::MovedAddress, recent).any(|moved| {
        let since_move = Period::new(moved.from, recent.to);
        facts.faults.during(Effect::Stall, since_move).any(delays_holder)
    })
}

/// Whether an operator's forced release can have freed the lock in the `recent` period. The holder
/// requested the lock at `since`.
fn is_freed(
    facts: &Facts<'_>,
    lock: &str,
    holder: Option<ClientId>,
    since: Micros,
    recent: Period,
) -> bool {
    for command in facts.faults.during(Effect::ForcedRelease, Period::new(since, recent.to)) {
        // The release of a reader names its client, and spares the lock's other readers.
        if holder.is_some_and(|client| !command.affects(client)) {
            continue;
        }

        // However late the request runs, it only frees the holder that the command read at its start.
        let targets_holder = command.fault.lock.as_deref() == Some(lock) && command.from >= since;
        if targets_holder && latest_execution(facts, command) >= recent.from {
            return true;
        }
    }
    false
}

/// Returns the latest time at which a node can execute the request of `command`. A stall or latency
/// can delay it beyond the end of the command.
fn latest_execution(facts: &Facts<'_>, command: &Span) -> Micros {
    let mut latest = command.to;
    for effect in [Effect::Stall, Effect::Latency] {
        for delay in facts.faults.during(effect, command.period()) {
            if delay.affects(command.recorder) {
                latest = latest.max(delay.to);
            }
        }
    }
    latest
}

/// Whether a client connected that had not used the file before its first deletion in the period.
fn has_new_client(facts: &Facts<'_>, period: Period) -> bool {
    let deletions = facts.faults.during(Effect::DeletedFile, period);
    let deleted_at = deletions.map(|deletion| deletion.from).min().unwrap_or_default();
    facts.faults.lives.values().any(|life| life.ready >= deleted_at && life.from <= period.to)
}
