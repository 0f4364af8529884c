//! Formats the result of a test. The text fits on one screen, and the JSON has the details.

use std::{fmt::Write, time::Duration};

use quorumlock::conformance::chaos::Finding;
use serde_json::{Value, json};

use super::{
    diagnosis,
    losses::length,
    observations::{Event, MIN_OUTAGE, Observations},
    verdict::Verdict,
};
use crate::output::failure::one_line;

/// Covers a rolling restart of three nodes.
const MAX_EVENTS: usize = 9;
/// Leaves room for the explanation.
const MAX_EVENTS_WITH_VIOLATION: usize = 3;

/// A label and its text. A row without a label continues the previous one.
pub(super) type Row = (&'static str, String);

pub(super) struct Report<'a> {
    pub(super) seen: &'a Observations,
    pub(super) verdict: &'a Verdict,
    /// The length of the test, without its cleanup.
    pub(super) elapsed: Duration,
}

impl Report<'_> {
    /// Returns the fields of both modes, and those of the object `details`.
    pub(super) fn json(&self, mut details: Value) -> String {
        let Self { seen, verdict, elapsed } = *self;
        let outage = seen.probes.current_outage(elapsed);
        let mut report = json!({
            "result": verdict.result().1,
            "inconclusive_because": verdict.doubts,
            "duration_ms": ms(elapsed),
            "grants": seen.grants,
            "lost_locks": seen.losses.len(),
            "longest_outage_ms": ms(seen.probes.longest_outage(elapsed)),
            "unavailable_at_end_ms": outage.map(|outage| ms(elapsed.saturating_sub(outage.since))),
            "events": seen.events.iter().map(event_json).collect::<Value>(),
        });
        if let Some((report, details)) = report.as_object_mut().zip(details.as_object_mut()) {
            report.append(details);
        }
        format!("{report:#}\n")
    }

    /// Returns the rows of both modes around `details`, with the result last.
    pub(super) fn text(&self, details: Vec<Row>) -> String {
        let Self { seen, verdict, elapsed } = *self;
        let mut rows = vec![
            ("grants", format!("{} in {elapsed:.0?}", seen.grants)),
            ("lost locks", seen.losses.len().to_string()),
            ("longest outage", seconds(seen.probes.longest_outage(elapsed))),
        ];
        rows.extend(details);
        rows.extend(list("observed faults", self.faults()));
        match verdict.violations.first() {
            Some(first) => rows.extend(self.explain(first)),
            None => rows.extend(list("inconclusive because", &verdict.doubts)),
        }
        rows.push(("result", verdict.result().1.to_owned()));

        let mut text = String::new();
        for (label, value) in rows {
            let label = if label.is_empty() { String::new() } else { format!("{label}:") };
            writeln!(text, "{label:22}{}", one_line(&value)).ok();
        }
        text
    }

    /// Describes the latest events and the stalls of this process, one per line.
    fn faults(&self) -> Vec<String> {
        let events = &self.seen.events;
        let has_failed = !self.verdict.violations.is_empty();
        let limit = if has_failed { MAX_EVENTS_WITH_VIOLATION } else { MAX_EVENTS };
        let omitted = events.len().saturating_sub(limit);

        let mut lines = Vec::new();
        if omitted > 0 {
            lines.push(format!("earlier events, printed during the test: {omitted}"));
        }
        lines.extend(events.iter().skip(omitted).map(Event::to_string));

        let stalled = self.seen.stalls.iter().map(length).sum();
        if stalled > MIN_OUTAGE {
            lines.push(format!(
                "this process was paused or starved of CPU for {}",
                seconds(stalled)
            ));
        }

        if events.is_empty() {
            if self.seen.probes.longest_outage(self.elapsed) > MIN_OUTAGE {
                lines.push("an outage, but no change of a node's state".into());
            } else {
                lines.push("no restart or failover was observed".into());
            }
        }
        lines
    }

    fn explain(&self, violation: &Finding) -> Vec<Row> {
        let at = Duration::from_micros(violation.to);
        let earlier = self.seen.events.iter().filter(|event| event.at <= at);
        // The latest event, unless one has shown that new clients reach another master.
        let previous =
            earlier.max_by_key(|event| self.seen.suspects_two_masters && event.node.is_none());

        let mut rows = vec![
            ("first violation", format!("{}: {}", seconds(at), diagnosis::describe(violation))),
            ("preceding event", previous.map_or("none".to_owned(), Event::to_string)),
        ];
        rows.extend(list("likely causes", diagnosis::likely_causes(violation.rule, self.seen)));
        rows.push(("next step", "fix the cause, and repeat the test with the same fault".into()));
        rows
    }
}

fn list(label: &'static str, items: impl IntoIterator<Item = impl ToString>) -> Vec<Row> {
    let mut rows = Vec::new();
    for item in items {
        rows.push((if rows.is_empty() { label } else { "" }, item.to_string()));
    }
    rows
}

fn event_json(event: &Event) -> Value {
    json!({
        "at_ms": ms(event.at),
        "node": event.node.as_ref().map(|(name, _)| name),
        "state": event.node.as_ref().map(|(_, state)| state.name()),
        "description": event.description,
    })
}

pub(super) fn violation_json(violation: &Finding, excerpt: Option<&str>) -> Value {
    json!({
        "rule": format!("{:?}", violation.rule),
        "at_ms": ms(Duration::from_micros(violation.to)),
        "lock": violation.lock,
        "description": violation.text,
        "excerpt": excerpt.map(|text| text.lines().collect::<Vec<_>>()),
    })
}

fn seconds(time: Duration) -> String {
    format!("{:.1}s", time.as_secs_f64())
}

pub(super) fn ms(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}
