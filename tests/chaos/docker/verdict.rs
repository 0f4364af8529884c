//! Summarizes the schedule, with the verdict last.

use std::{path::Path, process::ExitCode};

use quorumlock::conformance::chaos::{Effect, Event, Finding, History, Recipe, Rule};

/// The timeline shows the others.
const MAX_VIOLATIONS: usize = 5;

#[derive(Default)]
struct Counts {
    contended_grants: usize,
    kills: usize,
    /// The longest total time for which one client did not run, in percent of the schedule.
    starvation: u64,
}

pub(crate) fn print(history: &History, findings: &[Finding], timeline: &Path) -> ExitCode {
    let counts = count(history);
    let lost = findings.iter().filter(|finding| finding.rule == Rule::HolderSurvives).count();
    let violations: Vec<_> = findings.iter().filter(|finding| finding.excuse.is_none()).collect();

    println!("\ngrants of contended locks: {}", counts.contended_grants);
    println!("containers killed:         {}", counts.kills);
    println!("locks lost:                {lost}");
    println!("violations:                {}", violations.len());
    for violation in violations.iter().take(MAX_VIOLATIONS) {
        println!("  {violation}");
    }
    println!("timeline:                  {}", timeline.display());

    if !violations.is_empty() {
        println!("FAILED: a guarantee was broken");
        ExitCode::FAILURE
    } else if counts.starvation > 25 {
        println!("INCONCLUSIVE: a client was starved of CPU for {}% of the run", counts.starvation);
        ExitCode::from(69)
    } else {
        println!("PASSED: no two clients held a lock at once, and all fencing tokens increased");
        ExitCode::SUCCESS
    }
}

fn count(history: &History) -> Counts {
    let mut counts = Counts::default();
    let mut stalled = vec![0; history.plan.clients + 1];
    for entry in &history.entries {
        if let Event::Granted { lock, .. } = &entry.event {
            let is_contended = Recipe::ALL.iter().any(|recipe| recipe.lock() == Some(lock));
            counts.contended_grants += usize::from(is_contended);
        } else if let Event::FaultBegan { fault, .. } = &entry.event {
            counts.kills += if fault.has(Effect::Quarantine) { fault.nodes.len() } else { 0 };
        } else if let Event::Stalled { since } = entry.event {
            stalled[usize::try_from(entry.client).unwrap()] += entry.at - since;
        }
    }
    counts.starvation = stalled.into_iter().max().unwrap() * 100 / history.end();
    counts
}
