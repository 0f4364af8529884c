//! Detects a schedule whose clients lacked CPU time. Their stalls excuse too much for a verdict.

use std::collections::BTreeSet;

use super::{
    check::Faults,
    fault::Effect,
    history::{History, Micros, SECOND},
};

const SAMPLE_INTERVAL: Micros = SECOND / 10;

/// Returns whether the clients were stalled for over a quarter of their time, without a fault.
pub fn is_starved(history: &History) -> bool {
    let spans = Faults::new(history).spans;

    // Two detectors can report the same stall.
    let mut samples = BTreeSet::new();
    for stall in spans.iter().filter(|span| span.is_observed()) {
        // A fault can pause the client or block its thread, and then excuses as much as the stall.
        let is_injected = spans.iter().any(|span| {
            !span.is_observed()
                && span.fault.has(Effect::Stall)
                && span.fault.nodes.len() == history.profile.nodes
                && [None, stall.fault.client].contains(&span.fault.client)
                && span.overlaps(stall.period())
        });
        if !is_injected {
            let times = stall.from / SAMPLE_INTERVAL..stall.to / SAMPLE_INTERVAL;
            samples.extend(times.map(|time| (stall.fault.client, time)));
        }
    }

    let per_client = Micros::try_from(samples.len() / history.plan.clients).unwrap_or_default();
    per_client * SAMPLE_INTERVAL > history.end() / 4
}
