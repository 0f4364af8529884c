//! Sorts the checker's findings into violations, tolerated incidents and unexplained ones.

use std::{collections::BTreeSet, time::Duration};

use quorumlock::conformance::chaos::{Call, Event, Finding, History, Outcome, Recipe, Rule};
use serde_json::{Map, Value, json};

use super::super::{
    report::{Row, violation_json},
    verdict::{Verdict, unexplained},
};

/// One fault can cause hundreds of violations, and each has an excerpt of dozens of lines.
const MAX_EXCERPTS: usize = 20;

/// What the guarantees allow during a fault, but an application would notice.
const INCIDENTS: [(Rule, &str); 6] = [
    (Rule::JobRunsOnce, "repeated jobs"),
    (Rule::TriggerRunsOnce, "repeated triggers"),
    (Rule::PausedJobDoesNotRun, "runs while paused"),
    (Rule::TicketSurvives, "tickets ended early"),
    (Rule::TicketStaysEnded, "revived tickets"),
    (Rule::ElectionHasLeader, "leaderless periods"),
];

const FEATURES: [(Recipe, &str); 9] = [
    (Recipe::Run, "locks"),
    (Recipe::AcquireAll, "sets of locks"),
    (Recipe::Permits, "semaphores"),
    (Recipe::ReadWrite, "readers and writers"),
    (Recipe::Election, "elections"),
    (Recipe::Tickets, "tickets"),
    (Recipe::Once, "one-off jobs"),
    (Recipe::Schedule, "scheduled jobs"),
    (Recipe::Triggers, "triggered jobs"),
];

/// Whether the checker's findings for this rule are violations even during a restart, failover or
/// outage.
fn is_unconditional(rule: Rule) -> bool {
    match rule {
        Rule::Exclusion
        | Rule::IncreasingTokens
        | Rule::ReleaseResult
        | Rule::ValidGrant
        | Rule::TicketResumesOnce
        | Rule::WorkEndsWithGuard
        | Rule::WorkIsNotSkipped
        | Rule::Ledger
        | Rule::Readiness => true,
        // The guarantees allow a fault to break these rules. `INCIDENTS` names them for the report.
        Rule::JobRunsOnce
        | Rule::TriggerRunsOnce
        | Rule::PausedJobDoesNotRun
        | Rule::TicketSurvives
        | Rule::TicketStaysEnded
        | Rule::ElectionHasLeader
        // The verdict judges these from the clients' observations, as it does without `--all`.
        | Rule::HolderSurvives
        | Rule::FreeLockIsGranted
        | Rule::NoPermanentError
        // These need a runner that controls the servers.
        | Rule::Recovery
        | Rule::BoundedRequests
        | Rule::Cleanup => false,
    }
}

pub(super) struct Findings<'a> {
    pub(super) history: &'a History,
    pub(super) all: Vec<Finding>,
}

impl Findings<'_> {
    pub(super) fn add_to(&self, verdict: &mut Verdict) {
        let violations = self.unexcused().filter(|finding| is_unconditional(finding.rule));
        verdict.violations.extend(violations.cloned());
        verdict.violations.sort_by_key(|violation| violation.to);

        for (rule, kind) in INCIDENTS {
            let incidents = self.unexcused().filter(|finding| finding.rule == rule);
            let times: Vec<_> =
                incidents.map(|finding| Duration::from_micros(finding.to)).collect();
            verdict.doubts.extend(unexplained(kind, &times));
        }
        if self.untested().len() == FEATURES.len() {
            verdict.doubts.push("no feature was tested; use a longer --duration".to_owned());
        }
    }

    fn unexcused(&self) -> impl Iterator<Item = &Finding> {
        self.all.iter().filter(|finding| finding.excuse.is_none())
    }

    fn incidents(&self) -> impl Iterator<Item = (&'static str, usize)> {
        INCIDENTS.into_iter().map(|(rule, kind)| {
            (kind, self.all.iter().filter(|finding| finding.rule == rule).count())
        })
    }

    /// Returns the features that never succeeded, about which the result says nothing.
    fn untested(&self) -> Vec<&'static str> {
        let tested = self.tested_recipes();
        let untested = FEATURES.into_iter().filter(|(recipe, _)| !tested.contains(recipe));
        untested.map(|(_, feature)| feature).collect()
    }

    /// Returns the recipes that succeeded at least once. A recipe is the part of the workload that
    /// exercises one feature, such as semaphores or tickets.
    fn tested_recipes(&self) -> BTreeSet<Recipe> {
        let History { plan, entries, .. } = self.history;
        // For most recipes, any grant of one of their locks is a success. Pair each of them with
        // the prefix of its lock names. Tickets are excluded, because they must also be resumed.
        let tested_by_grant: Vec<_> = Recipe::ALL
            .into_iter()
            .filter(|recipe| recipe.lock().is_some() && *recipe != Recipe::Tickets)
            .map(|recipe| (recipe, plan.lock(recipe)))
            .collect();

        let mut tested = BTreeSet::new();
        for entry in entries {
            if let Event::Granted { lock, .. } = &entry.event {
                for (recipe, prefix) in &tested_by_grant {
                    if lock.starts_with(prefix) {
                        tested.insert(*recipe);
                    }
                }
            } else if let Event::Returned { call: Call::Resume, outcome: Outcome::Ok, .. } =
                entry.event
            {
                tested.insert(Recipe::Tickets);
            } else if let Event::JobRecorded { .. } = entry.event {
                tested.insert(Recipe::Once);
            }
        }
        tested
    }

    pub(super) fn fields(&self, verdict: &Verdict) -> Value {
        let violations = verdict.violations.iter().enumerate().map(|(index, violation)| {
            let excerpt = (index < MAX_EXCERPTS).then(|| violation.excerpt(self.history));
            violation_json(violation, excerpt.as_deref())
        });
        let incidents =
            self.incidents().map(|(kind, count)| (kind.replace(' ', "_"), count.into()));
        json!({
            "tolerated": incidents.collect::<Map<_, _>>(),
            "untested": self.untested(),
            "violations": violations.collect::<Value>(),
        })
    }

    pub(super) fn rows(&self, verdict: &Verdict) -> Vec<Row> {
        let mut rows = vec![("violations", verdict.violations.len().to_string())];
        for (kind, count) in self.incidents().filter(|(_, count)| *count > 0) {
            rows.push((kind, count.to_string()));
        }

        let untested = self.untested();
        if !untested.is_empty() {
            rows.push(("untested", untested.join(", ")));
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use quorumlock::conformance::chaos::{Plan, Profile};

    use super::*;

    #[test]
    fn probes_alone_are_inconclusive() {
        let plan = Plan::with_all_recipes(0);
        let profile = Profile::new("test", 1, plan.ttl);
        let history = &History::new(plan, profile, vec![]);
        let mut verdict = Verdict { violations: vec![], doubts: vec![] };
        Findings { history, all: vec![] }.add_to(&mut verdict);
        assert_eq!(verdict.result().1, "inconclusive");
    }
}
