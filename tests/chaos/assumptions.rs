//! Determines which faults break the assumptions of mutual exclusion.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    event::DRIFT_MS,
    fault::{Action, Done, Target},
};

/// The data that survives a master's crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Persistence {
    /// Every acknowledged write.
    Durable,
    /// Nothing.
    Volatile,
}

/// Returns whether an action breaks a mutual exclusion assumption in `docs/guarantees.md`.
///
/// Data loss breaks none, because the master is quarantined until all locks that it lost have
/// expired.
pub(crate) fn breaks(action: Action) -> bool {
    // Any forward jump expires keys early, even one that undoes a backward jump.
    matches!(action, Action::Jump(ms) if ms > DRIFT_MS)
}

/// Returns whether this action can explain two overlapping holders.
///
/// Each holder counts a majority of votes that were cast between `since` and `notified`. The two
/// majorities share a master, which must have lost one of the keys in between. That can be the
/// second holder's key, because a waiter collects its votes over time.
pub(crate) fn explains(done: &Done, since: Duration, notified: Duration) -> bool {
    breaks(done.action)
        && matches!(done.target, Target::Master(_) | Target::Clock(_))
        && done.until >= since
        && done.from <= notified
}

/// Returns the masters that lost data at any time.
pub(crate) fn forgot(done: &[Done], persistence: Persistence) -> BTreeSet<usize> {
    let forgets = |action| {
        matches!(action, Action::Wipe | Action::Flush)
            || (persistence == Persistence::Volatile
                && matches!(action, Action::Kill | Action::Stop))
    };
    let masters = done.iter().filter(|done| forgets(done.action)).filter_map(|done| {
        if let Target::Master(master) = done.target { Some(master) } else { None }
    });
    masters.collect()
}
