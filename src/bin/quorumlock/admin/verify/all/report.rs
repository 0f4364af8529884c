//! Formats the result of `quorumlock verify --all`.

use std::{collections::BTreeSet, fmt::Write, time::Duration};

use quorumlock::conformance::chaos::{Call, Event, Finding, History, Outcome, Recipe, Rule};
use serde_json::{Map, json};

use super::{super::report::ms, monitor::Tally};
use crate::{exit::End, output::failure::one_line};

/// One fault can cause hundreds of violations, and each has an excerpt of dozens of lines.
const MAX_EXCERPTS: usize = 20;

/// What the guarantees allow during a fault, but an application would notice.
const TOLERATED: [(Rule, &str); 5] = [
    (Rule::JobRunsOnce, "repeated jobs"),
    (Rule::TriggerRunsOnce, "repeated triggers"),
    (Rule::PausedJobDoesNotRun, "runs while paused"),
    (Rule::TicketSurvives, "tickets ended early"),
    (Rule::ElectionHasLeader, "leaderless periods"),
];

const FEATURES: [(Recipe, &str); 9] = [
    (Recipe::Run, "locks"),
    (Recipe::AcquireAll, "sets of locks"),
    (Recipe::Permits, "semaphores"),
    (Recipe::ReadWrite, "read/write locks"),
    (Recipe::Election, "elections"),
    (Recipe::Tickets, "tickets"),
    (Recipe::Once, "one-off jobs"),
    (Recipe::Schedule, "scheduled jobs"),
    (Recipe::Triggers, "triggered jobs"),
];

pub(super) struct Report<'a> {
    pub(super) history: &'a History,
    pub(super) findings: &'a [Finding],
    pub(super) tally: &'a Tally,
    /// The length of the test, without its cleanup.
    pub(super) elapsed: Duration,
}

impl Report<'_> {
    pub(super) fn verdict(&self) -> (End, &'static str) {
        let has_tested = self.untested().len() < FEATURES.len();
        self.tally.probes.verdict_of(!self.violations().is_empty(), has_tested, self.elapsed)
    }

    /// Returns the earliest first.
    fn violations(&self) -> Vec<&Finding> {
        let mut violations: Vec<_> = self.findings.iter().filter(|f| f.excuse.is_none()).collect();
        violations.sort_by_key(|finding| finding.to);
        violations
    }

    fn tolerated(&self) -> [(&'static str, usize); 5] {
        TOLERATED.map(|(rule, name)| {
            let excused = self.findings.iter().filter(|f| f.rule == rule && f.excuse.is_some());
            (name, excused.count())
        })
    }

    /// Returns the features that never succeeded, about which the result says nothing.
    fn untested(&self) -> Vec<&'static str> {
        let (History { plan, entries, .. }, mut tested) = (self.history, BTreeSet::new());
        let locks = Recipe::ALL.map(|recipe| (recipe, plan.lock(recipe)));
        for entry in entries {
            if let Event::Granted { lock, .. } = &entry.event {
                let contended = locks.iter().filter(|(recipe, _)| recipe.lock().is_some());
                let recipes = contended.filter(|(_, name)| lock.starts_with(name));
                tested.extend(recipes.map(|one| one.0).filter(|one| *one != Recipe::Tickets));
            } else if let Event::Returned { call: Call::Resume, outcome: Outcome::Ok, .. } =
                entry.event
            {
                tested.insert(Recipe::Tickets);
            } else if let Event::JobRecorded { .. } = entry.event {
                tested.insert(Recipe::Once);
            }
        }
        FEATURES.iter().filter(|(recipe, _)| !tested.contains(recipe)).map(|one| one.1).collect()
    }

    pub(super) fn json(&self) -> String {
        let Self { history, tally, elapsed, .. } = *self;
        let violations = self.violations().into_iter().enumerate().map(|(index, finding)| {
            let excerpt = (index < MAX_EXCERPTS).then(|| finding.excerpt(history));
            json!({
                "rule": format!("{:?}", finding.rule),
                "at_ms": ms(Duration::from_micros(finding.to)),
                "lock": finding.lock,
                "description": finding.text,
                "excerpt": excerpt.as_ref().map(|text| text.lines().collect::<Vec<_>>()),
            })
        });
        let tolerated = self.tolerated().map(|(name, n)| (name.replace(' ', "_"), n.into()));
        let report = json!({
            "result": self.verdict().1,
            "duration_ms": ms(elapsed),
            "grants": tally.grants,
            "lost_locks": tally.lost.len(),
            "longest_outage_ms": ms(tally.probes.longest_outage(elapsed)),
            "unavailable_at_end_ms": tally.probes.current_outage(elapsed).map(ms),
            "tolerated": Map::from_iter(tolerated),
            "untested": self.untested(),
            "violations": violations.collect::<Vec<_>>(),
        });
        format!("{report:#}\n")
    }

    pub(super) fn text(&self) -> String {
        let Self { history, tally: Tally { grants, lost, probes, .. }, elapsed, .. } = *self;
        let (violations, untested) = (self.violations(), self.untested());
        let mut lines = vec![
            ("result", format!("{}{}", self.verdict().1, probes.final_outage(elapsed))),
            ("grants", format!("{grants} in {elapsed:.0?}")),
            ("violations", violations.len().to_string()),
            ("lost locks", lost.len().to_string()),
            ("longest outage", format!("{:.1}s", probes.longest_outage(elapsed).as_secs_f64())),
        ];
        lines.extend(self.tolerated().map(|(name, count)| (name, count.to_string())));
        lines.extend((!untested.is_empty()).then(|| ("untested", untested.join(", "))));
        let mut text = String::new();
        for (name, value) in lines {
            writeln!(text, "{:22}{value}", format!("{name}:")).ok();
        }
        if self.tolerated().iter().any(|(_, count)| *count > 0) {
            text += "\nAn outage or data loss can repeat a job, end a ticket or delay an election, so \
                     these are\nnot violations. If you caused neither, check the servers.\n";
        }
        for (index, finding) in violations.iter().enumerate() {
            let gap = if index <= MAX_EXCERPTS { "\n" } else { "" };
            writeln!(text, "{gap}{}", one_line(&finding.to_string())).ok();
            if index < MAX_EXCERPTS {
                text.extend(finding.excerpt(history).lines().map(|line| one_line(line) + "\n"));
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use quorumlock::conformance::chaos::{Plan, Profile};

    use super::*;

    #[test]
    fn probes_alone_are_inconclusive() {
        let plan = Plan::with_all_recipes(0);
        let history =
            &History { profile: Profile::new("test", 1, plan.ttl), plan, entries: vec![] };
        let tally = &Tally { grants: 2, ..Tally::default() };
        let report = Report { history, findings: &[], tally, elapsed: Duration::ZERO };
        assert_eq!(report.verdict(), (End::NoQuorum, "inconclusive"));
    }
}
