//! Finds the faults that break an assumption of mutual exclusion.

use super::{
    super::{fault::Effect, history::Micros, plan::Setting},
    Excuse, Facts, Hold,
    faults::{Life, Period},
};

/// Returns why the lock may have been taken from this holder by `at`.
///
/// A renewal proves that a quorum still had the lock, so the faults before it excuse nothing.
pub(super) fn taken_from(facts: &Facts<'_>, hold: &Hold<'_>, at: Micros) -> Option<Excuse> {
    find(facts, hold.lock, hold.requested_at, (hold.confirmed_before(at, facts.ttl), at))
}

/// Returns why a lock that is not renewed may have been taken in the period.
pub(super) fn broken_during(facts: &Facts<'_>, lock: &str, period: Period) -> Option<Excuse> {
    find(facts, lock, period.0, period)
}

/// The lock was requested at `since`, and must have been taken in the `recent` period.
fn find(facts: &Facts<'_>, lock: &str, since: Micros, recent: Period) -> Option<Excuse> {
    let faults = &facts.faults;
    if is_freed(facts, lock, since, recent) {
        Some(Excuse::ForcedRelease)
    } else if faults.any(Effect::ClockJump, recent) {
        Some(Excuse::ClockJump)
    } else if faults.any(Effect::PausedLeader, recent) {
        Some(Excuse::PausedLeader)
    } else if faults.any(Effect::UndetectedLoss, recent) {
        Some(Excuse::UndetectedLoss)
    } else if faults.any(Effect::Emptied, recent) && is_total_loss(facts, (since, recent.1)) {
        Some(Excuse::TotalLoss)
    } else {
        None
    }
}

fn is_freed(facts: &Facts<'_>, lock: &str, since: Micros, recent: Period) -> bool {
    let faults = &facts.faults;
    faults.during(Effect::ForcedRelease, (since, recent.1)).any(|command| {
        // A stall can delay the request beyond the end of the command.
        let period = (command.from, command.to);
        let delays =
            faults.during(Effect::Stall, period).chain(faults.during(Effect::Latency, period));
        let own_delays = delays.filter(|delay| delay.affects(command.recorder));
        let end = own_delays.map(|delay| delay.to).fold(command.to, Ord::max);

        // However late the request runs, it only frees the holder that the command read at its start.
        command.fault.lock.as_deref() == Some(lock) && command.from >= since && end >= recent.0
    })
}

/// Whether every node was emptied, and a client that had seen none of them before connected.
fn is_total_loss(facts: &Facts<'_>, period: Period) -> bool {
    let emptied: Vec<_> = facts.faults.during(Effect::Emptied, period).collect();
    let first = emptied.iter().map(|span| span.from).min().unwrap_or_default();
    let is_new = |life: &Life| life.ready >= first && life.from <= period.1;

    facts.history.plan.setting != Setting::ExistingFleet
        && facts.faults.cover_all_nodes(emptied.into_iter())
        && facts.faults.lives.values().any(is_new)
}
