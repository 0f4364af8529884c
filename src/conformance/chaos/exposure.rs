//! Measures how hard a schedule has tested the locks, and how quickly they recovered.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    check::{Faults, holds},
    fault::{DISRUPTION, Effect},
    history::{Call, Event, History, Micros, Outcome},
    plan::Recipe,
};

/// Counts the holds during which another client requested the same lock.
pub(super) fn contended_grants(history: &History) -> u64 {
    // Per lock, the client and the period of each acquisition that was granted or refused.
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

    // The requests are in the order of their ends, so those that ended before a grant come first.
    let mut count = 0;
    for hold in holds(history) {
        let requests = &requests[hold.lock];
        let later = &requests[requests.partition_point(|(_, call)| call.end <= hold.granted_at)..];
        let has_rival = later
            .iter()
            .any(|(client, call)| *client != hold.client() && call.start < hold.held_until);
        count += u64::from(has_rival);
    }
    count
}

/// Counts the clients that were killed, the disruptions, and the nodes of the faults named "crash".
pub(super) fn kills(history: &History) -> u64 {
    let mut count = 0;
    let mut crashed_until = 0;
    for span in Faults::new(history).spans {
        if span.fault.has(Effect::Killed) || span.fault.name == DISRUPTION {
            count += 1;
        } else if span.fault.name.ends_with("crash") && span.from >= crashed_until {
            // A span within a crash is one of its consequences, such as an election.
            crashed_until = span.to;
            count += span.fault.nodes.len().max(1);
        }
    }
    count.try_into().unwrap_or_default()
}

/// Returns the time from the end of the faults until every client had acquired a free lock.
pub(super) fn recovery_time(history: &History) -> Micros {
    let mut entries = history.entries.iter().skip_while(|entry| entry.event != Event::Healed);
    let Some(healed) = entries.next() else { return 0 };

    let mut recovered = BTreeSet::new();
    let mut longest = 0;
    for entry in entries {
        let Event::Returned { call: Call::Acquire(Recipe::Probe), outcome, .. } = &entry.event
        else {
            continue;
        };
        if !recovered.contains(&entry.client) {
            longest = entry.at - healed.at;
        }
        if *outcome == Outcome::Ok {
            recovered.insert(entry.client);
        }
    }
    longest
}
