//! Adds the observed faults to a history, for the checker and the plot.

use std::{ops::Range, time::Duration};

use quorumlock::conformance::chaos::{Effect, Entry, Event, Fault, History, micros};

use super::super::{losses::merge, nodes::State, observations::Observations};

/// Returns the history with the faults, each of which starts `delay` before it was observed.
pub(super) fn with_observed_faults(
    history: &History,
    seen: &Observations,
    end: Duration,
    delay: Duration,
) -> History {
    let mut history = history.clone();
    for (number, (fault, period)) in (0..).zip(observed(seen, end)) {
        let id = (0, number);
        let start = period.start.saturating_sub(delay);
        history.entries.extend([
            Entry { at: micros(start), client: 0, event: Event::FaultBegan { id, fault } },
            Entry { at: micros(period.end), client: 0, event: Event::FaultEnded { id } },
        ]);
    }
    history.entries.sort_by_key(|entry| entry.at);
    history
}

fn observed(seen: &Observations, end: Duration) -> Vec<(Fault, Range<Duration>)> {
    let mut faults = Vec::new();
    for fault in seen.nodes.faults(end) {
        let effects = if fault.state == State::Quarantined {
            vec![Effect::Quarantine, Effect::LostLocks, Effect::LostRecords]
        } else {
            vec![Effect::Stall]
        };
        // The plot has a row for each name.
        let node = seen.node_names.get(fault.node).map_or_default(String::as_str);
        let name = format!("{node} {}", fault.state.name());
        let nodes = if seen.is_sharded { (0..seen.node_count).collect() } else { vec![fault.node] };
        faults.push((of_all_clients(name, effects, nodes), fault.period));
    }

    for outage in merge(seen.probes.outages(end).collect()) {
        let nodes = (0..seen.node_count).collect();
        faults.push((of_all_clients("outage".to_owned(), vec![Effect::Stall], nodes), outage));
    }
    faults
}

fn of_all_clients(name: String, effects: Vec<Effect>, nodes: Vec<usize>) -> Fault {
    Fault { name, effects, nodes, client: None, lock: None }
}
