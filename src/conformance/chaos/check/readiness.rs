//! Checks that `is_ready` agrees with the results of a client's probes.
//!
//! A probe tries to acquire a new name, and its *reading* is the result of `is_ready` at that time.
//! A *disagreement* is a series of probes that all fail while the client is ready, or all succeed
//! while it is not.

use std::collections::BTreeMap;

use super::{
    super::{
        fault::Effect,
        history::{Call, ClientId, Event, Micros, Outcome, SECOND},
        plan::Recipe,
    },
    Excuse, Facts, Finding, Rule,
    faults::Period,
    progress::probe,
    seconds,
};

/// Covers the interval between two inspections of a node, and the timeout of one.
const MAX_DISAGREEMENT: Micros = 10 * SECOND;
const MAX_CONFIRMATION: Micros = 6 * SECOND;
/// Allows more time if each request takes a whole timeout.
const MAX_WRONG_PROBES: u32 = 4;

/// Consecutive probes of one client that contradicted the same reading.
#[derive(Clone, Copy)]
struct Disagreement {
    since: Micros,
    is_ready: bool,
    probes: u32,
}

/// Finds the clients whose `is_ready` contradicted their probes for too long.
pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut clients = BTreeMap::<ClientId, ClientState>::new();

    for entry in facts.entries() {
        let state = clients.entry(entry.client).or_default();

        if let Event::Ready(is_ready) = entry.event {
            state.reading = Some(is_ready);
        } else if shows_a_grant(&entry.event) {
            state.record_grant();
        } else if let Some((sent_at, outcome)) = probe(entry) {
            state.record_probe(outcome, entry.at);

            let Some(disagreement) = state.disagreement else { continue };
            if disagreement.is_too_long(sent_at, entry.at) {
                findings.extend(disagreement.finding(facts, entry.client, entry.at));
                // Further wrong probes start a new disagreement, which can be reported too.
                state.disagreement = None;
            }
        }
    }
    findings
}

#[derive(Default)]
struct ClientState {
    /// The reading for the next probe. A client records it just before that probe's result.
    reading: Option<bool>,
    /// The disagreement that is still open.
    disagreement: Option<Disagreement>,
}

impl ClientState {
    /// A server can refuse new names while it still grants existing ones. A grant outside a probe
    /// therefore justifies a reading of `true`, and ends a disagreement about it.
    fn record_grant(&mut self) {
        if self.disagreement.is_some_and(|open| open.is_ready) {
            self.disagreement = None;
        }
    }

    /// Starts or continues a disagreement if the probe contradicts its reading. A probe with a
    /// correct reading, or with none, ends the disagreement.
    fn record_probe(&mut self, outcome: &Outcome, ended_at: Micros) {
        let was_granted = *outcome == Outcome::Ok;
        let wrong_reading = self.reading.take().filter(|is_ready| *is_ready != was_granted);
        let Some(is_ready) = wrong_reading else {
            self.disagreement = None;
            return;
        };

        match &mut self.disagreement {
            Some(open) if open.is_ready == is_ready => open.probes += 1,
            _ => self.disagreement = Some(Disagreement { since: ended_at, is_ready, probes: 1 }),
        }
    }
}

impl Disagreement {
    /// Whether the client should have corrected its reading by the end of the latest probe, which
    /// lasted from `sent` to `now`.
    fn is_too_long(self, sent: Micros, now: Micros) -> bool {
        // If writes time out, so do the two with which a client confirms that.
        let confirmation = (now.saturating_sub(sent) * 2).min(MAX_CONFIRMATION);
        now > self.since + MAX_DISAGREEMENT + confirmation && self.probes > MAX_WRONG_PROBES
    }

    fn finding(self, facts: &Facts<'_>, client: ClientId, now: Micros) -> Option<Finding> {
        let Self { since, is_ready, .. } = self;
        let period = Period::new(since, now);

        // A client can record the end of a probe before the pause that delayed it.
        let mut stalls = facts.faults.during(Effect::Stall, period);
        if stalls.any(|span| span.is_observed() && span.affects(client)) {
            return None;
        }

        // A server that cannot renew or release is not ready, even if it still grants new names.
        let reports_a_stall = !is_ready && facts.faults.any(Effect::Stall, Period::instant(since));
        let is_impaired = reports_a_stall || facts.faults.any(Effect::Intermittent, period);
        let excuse = if is_impaired {
            Some(Excuse::Outage)
        } else if is_ready && facts.faults.has_only_a_late_quorum(client, now) {
            Some(Excuse::LateReplies)
        } else {
            None
        };

        let text = format!(
            "is_ready() of client {client} was {is_ready} since {}, against every probe",
            seconds(since)
        );
        Some(Finding::new(Rule::Readiness, period, text).of_client(client).unless(excuse))
    }
}

/// `once` also holds its lock to find that the job has already run.
fn shows_a_grant(event: &Event) -> bool {
    matches!(
        event,
        Event::Granted { .. }
            | Event::Returned {
                call: Call::Acquire(Recipe::Once),
                outcome: Outcome::Unchanged,
                ..
            }
    )
}
