//! Measures how hard a schedule has tested the locks, and how quickly they recovered.

use std::collections::BTreeMap;

use super::{
    check::holds,
    fault::Effect,
    history::{Call, Event, History, Micros, Outcome},
    plan::Recipe,
};

/// Counts the holds during which another client requested the same lock.
pub(super) fn contended_grants(history: &History) -> u64 {
    let mut requests = BTreeMap::<String, Vec<_>>::new();
    for entry in &history.entries {
        if let Event::Granted { lock, since, .. } = &entry.event {
            requests.entry(lock.clone()).or_default().push((entry.client, *since..entry.at));
        } else if let Event::Returned {
            // A refusal names no lock, but these recipes have only one.
            call: Call::Acquire(recipe @ (Recipe::Run | Recipe::TryAcquire | Recipe::Permits)),
            since,
            outcome: Outcome::Contended,
        } = entry.event
        {
            let lock = history.plan.lock(recipe);
            requests.entry(lock).or_default().push((entry.client, since..entry.at));
        }
    }

    let mut count = 0;
    for hold in holds(history) {
        let has_rival = requests[hold.lock].iter().any(|(client, call)| {
            *client != hold.client() && call.start < hold.to && call.end > hold.from
        });
        count += u64::from(has_rival);
    }
    count
}

/// Counts the servers and clients that were killed. The faults that kill servers are named "crash".
pub(super) fn kills(history: &History) -> u64 {
    let mut count = 0;
    for entry in &history.entries {
        let Event::FaultBegan { fault, .. } = &entry.event else { continue };
        if fault.has(Effect::Killed) || fault.name.ends_with("crash") {
            count += fault.nodes.len().max(1);
        }
    }
    count.try_into().unwrap_or_default()
}

/// Returns the time from the end of the faults until every client had acquired a free lock.
pub(super) fn recovery_time(history: &History) -> Micros {
    let mut entries = history.entries.iter().skip_while(|entry| entry.event != Event::Healed);
    let Some(healed) = entries.next() else { return 0 };

    let mut first_grants = BTreeMap::new();
    for entry in entries {
        if let Event::Returned {
            call: Call::Acquire(Recipe::Probe), outcome: Outcome::Ok, ..
        } = entry.event
        {
            first_grants.entry(entry.client).or_insert(entry.at - healed.at);
        }
    }
    first_grants.into_values().max().unwrap_or_default()
}
