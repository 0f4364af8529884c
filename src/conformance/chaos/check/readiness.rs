//! Checks that `is_ready` agrees with the results of a client's probes.

use std::collections::BTreeMap;

use super::{
    super::{
        fault::Effect,
        history::{Call, ClientId, Event, Micros, Outcome, SECOND},
        plan::Recipe,
    },
    Excuse, Facts, Finding, Rule,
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
///
/// A probe tries to acquire a new name, and its *reading* is the result of `is_ready` at that time.
/// A *disagreement* is a series of probes that all fail while the client is ready, or all succeed
/// while it is not.
pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    // Per client, the reading that it records just before the result of a probe.
    let mut readings = BTreeMap::new();
    // Per client, the disagreement that is still open.
    let mut disagreements = BTreeMap::<ClientId, Disagreement>::new();

    for entry in facts.entries() {
        let client = entry.client;
        if let Event::Ready(is_ready) = entry.event {
            readings.insert(client, is_ready);
        }

        // A server can refuse new names while it still grants existing ones. A grant outside a
        // probe therefore justifies a reading of `true`, and ends a disagreement about it.
        let claims_readiness = disagreements.get(&client).is_some_and(|open| open.is_ready);
        if claims_readiness && shows_a_grant(&entry.event) {
            disagreements.remove(&client);
        }

        // The remaining steps only apply to the result of a probe. It consumes the reading, and
        // closes the disagreement unless the last step inserts that again.
        let Some((sent_at, outcome)) = probe(entry) else { continue };
        let reading = readings.remove(&client);
        let previous = disagreements.remove(&client);

        // A probe with no reading, or with a correct one, ends the disagreement.
        let Some(is_ready) = reading else { continue };
        let was_granted = *outcome == Outcome::Ok;
        if is_ready == was_granted {
            continue;
        }

        // The probe continues a disagreement with the same reading, or starts a new one.
        let disagreement = match previous {
            Some(open) if open.is_ready == is_ready => {
                Disagreement { probes: open.probes + 1, ..open }
            }
            _ => Disagreement { since: entry.at, is_ready, probes: 1 },
        };

        // A disagreement that has lasted too long stays closed. If the probes keep disagreeing, they
        // open a new one, which can be reported too.
        if disagreement.is_too_long(sent_at, entry.at) {
            findings.extend(disagreement.finding(facts, client, entry.at));
        } else {
            disagreements.insert(client, disagreement);
        }
    }
    findings
}

impl Disagreement {
    /// The latest probe lasted from `sent` to `now`.
    fn is_too_long(self, sent: Micros, now: Micros) -> bool {
        // If writes time out, so do the two with which a client confirms that.
        let confirmation = (now.saturating_sub(sent) * 2).min(MAX_CONFIRMATION);
        now > self.since + MAX_DISAGREEMENT + confirmation && self.probes > MAX_WRONG_PROBES
    }

    fn finding(self, facts: &Facts<'_>, client: ClientId, now: Micros) -> Option<Finding> {
        let Self { since, is_ready, .. } = self;
        let period = (since, now);

        // A client can record the end of a probe before the pause that delayed it.
        let mut stalls = facts.faults.during(Effect::Stall, period);
        if stalls.any(|span| span.is_observed() && span.affects(client)) {
            return None;
        }

        // A server that cannot renew or release is not ready, even if it still grants new names.
        let reports_a_stall = !is_ready && facts.faults.any(Effect::Stall, (since, since));
        let is_impaired = reports_a_stall || facts.faults.any(Effect::Intermittent, period);
        let excuse = is_impaired.then_some(Excuse::Outage);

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
