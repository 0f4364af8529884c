//! Summarizes the schedule, with the verdict last.

use std::{path::Path, process::ExitCode};

use quorumlock::conformance::chaos::{self, Audit, Finding, History, Rule, Summary};

/// The timeline shows the others.
const MAX_VIOLATIONS: usize = 5;

pub(crate) fn print(
    history: &History,
    findings: &[Finding],
    redlock: &Audit,
    timeline: &Path,
) -> ExitCode {
    let summary = Summary::new(history, findings);
    let lost = findings.iter().filter(|finding| finding.rule == Rule::HolderSurvives).count();
    let violations: Vec<_> = findings.iter().filter(|finding| finding.excuse.is_none()).collect();

    println!("\ngrants of contended locks: {}", summary.contended_grants);
    println!("containers killed:         {}", summary.kills);
    println!("locks lost:                {lost}");
    println!("violations:                {}", violations.len());
    for violation in violations.iter().take(MAX_VIOLATIONS) {
        println!("  {violation}");
    }
    println!("timeline:                  {}", timeline.display());

    println!();
    if let Some(ours) = Audit::of(history) {
        println!(
            "quorumlock ledger: {ours}; stale writes rejected by the fence: {}",
            ours.rejected
        );
    }
    println!("rslock ledger:     {redlock}; no fence");
    println!(
        "Only a fence stops the frozen holder's write. quorumlock's lock alone would fail that round too.\n"
    );

    if !violations.is_empty() {
        println!("FAILED: a guarantee was broken");
        ExitCode::FAILURE
    } else if chaos::is_starved(history) {
        println!(
            "INCONCLUSIVE: the clients were starved of CPU, which can hide a violation; stop other \
             programs, such as builds, and run docker/chaos again"
        );
        ExitCode::from(69)
    } else if summary.stale_writes == 0 {
        println!("INCONCLUSIVE: no holder was frozen before its write; run docker/chaos again");
        ExitCode::from(69)
    } else {
        println!(
            "PASSED: no two clients held a valid lock at once, all tokens increased, and no money was lost"
        );
        ExitCode::SUCCESS
    }
}
