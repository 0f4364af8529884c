//! Renders the totals of all deployments as a page of the manual.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use quorumlock::conformance::chaos::{Excuse, Rule, SECOND, Summary};

use crate::{
    planting::Rates,
    results::{Total, WITH_RELEASED, is_simulated},
};

/// The excuses for a second holder.
const CAUSES: [(Excuse, &str); 6] = [
    (Excuse::ForcedRelease, "An operator freed a lock whose holder was still running"),
    (Excuse::ClockJump, "A server's clock jumped forward, which expired the lock early"),
    (
        Excuse::DeletedFile,
        "An operator deleted an SQLite file, and a client of the previous release created it again",
    ),
    (
        Excuse::UndetectedLoss,
        "A server lost data undetectably, as in the restore of an etcd backup",
    ),
    (
        Excuse::PausedLeader,
        "A paused etcd leader revoked a lease that a client of the previous release had renewed",
    ),
    (
        Excuse::LaggingAddress,
        "A stalled client stayed on the old master after its address had moved",
    ),
];

pub(crate) fn render(totals: &BTreeMap<String, Total>, findings: &str) -> String {
    let mut all = Summary::default();
    for total in totals.values() {
        all.add(&total.summary);
    }

    let schedules = grouped(all.schedules);
    let real = totals.iter().filter(|(name, _)| !is_simulated(name));
    let real = grouped(real.map(|(_, total)| total.summary.schedules).sum());
    let violations = match all.violations {
        1 => "1 violation".to_owned(),
        count => format!("{count} violations"),
    };
    let excused = excused_on_real_servers(totals);
    let deployments = deployments(totals);
    let versions = versions(totals);
    let findings = known_violations(findings);
    let transfers = grouped(all.transfers.try_into().unwrap());
    let causes = causes(&all);
    let rates = detection_rates(totals);

    format!(
        "\
# Fault search results

<!-- Generated as \"Releasing\" in CONTRIBUTING.md describes. Edit tests/chaos/page.rs instead. -->

The fault search kills, pauses and partitions servers and clients while they contend for locks, and then checks their history against the [guarantees](guarantees.md).
The published searches ran {schedules} *schedules*, of which {real} used real servers, and found {violations}.
That count omits what the manual allows during a fault. Besides [second holders](#faults-that-gave-two-holders), the checker excused {excused} on real servers.
A search cannot prove that no bug remains, and this one covers no hosted service, so [verify your own deployment](operations.md#verifying-a-deployment).

## Deployments

| Deployment | Minutes | Faults met | Contended grants | Kills | [Rejected writes](#the-ledger) | Violations |
|---|--:|--:|--:|--:|--:|--:|
{deployments}
{versions}
Each deployment must meet every kind of fault that it declares. Simulated minutes are virtual, and schedules whose clients were starved of CPU count only if they failed.

## Findings

A violation of exclusion, token order, the ledger, tickets or jobs blocks a release. On new simulated seeds, at most 1 in 1,000 schedules may lose a lock or report a wrong readiness, and only for a documented reason that the checker does not model. These violations can still occur:

{findings}
## The ledger

The clients also move money between accounts, by a separate read and write behind a [fence](fencing.md). The total must stay unchanged, and every acknowledged transfer be stored exactly once, even after clock jumps and forced releases. Readers raise the fence and read the accounts twice, which must not change during a successful `run_shared`. On each real deployment, one holder writes after its lock has passed on, which the fence must reject.
This covered {transfers} transfers. It skips two faults that let tokens repeat: the restore of an etcd snapshot, and an eviction that `trust_durability` hides.

## Faults that gave two holders

The search also injects faults that break the [assumptions](guarantees.md#mutual-exclusion) of mutual exclusion. Their effects on token order, tickets and jobs do not count as violations, nor do these second holders:

| Fault | Second holders |
|---|--:|
{causes}
## Detection rates

An excuse could hide a bug, so single violations are planted in the same histories. The checker reported these shares, and the others coincided with a fault that allows them:

| Planted violation | Real servers | Simulated servers |
|---|--:|--:|
{rates}
## A quorum under faults

![The holders of each lock over time, with the faults as bands](chaos-timeline.svg)

This is one run of [`docker/chaos`](../docker/README.md#chaos-tests) on five containers. Each client has one colour, and an overlap would be red.
"
    )
}

fn excused_on_real_servers(totals: &BTreeMap<String, Total>) -> String {
    let mut real = Summary::default();
    for (_, total) in totals.iter().filter(|(name, _)| !is_simulated(name)) {
        real.add(&total.summary);
    }
    format!(
        "{} lost locks, {} repeated jobs, {} ended tickets and {} unordered tokens",
        excused(&real, Rule::HolderSurvives),
        excused(&real, Rule::JobRunsOnce),
        excused(&real, Rule::TicketSurvives),
        excused(&real, Rule::IncreasingTokens),
    )
}

fn excused(summary: &Summary, rule: Rule) -> String {
    let prefix = format!("{rule:?}: ");
    let of_rule = summary.excuses.iter().filter(|(key, _)| key.starts_with(&prefix));
    grouped(of_rule.map(|(_, count)| count).sum())
}

fn faults_met(total: &Total) -> String {
    let declared = total.declared.len();
    format!("{}/{declared}", declared - total.summary.missing_faults().count())
}

/// Returns a row for each deployment, and one for all the searches that add a released client.
fn deployments(totals: &BTreeMap<String, Total>) -> String {
    let mut rows = Vec::new();
    let mut mixed = Total::default();
    let mut mixed_count = 0;
    for (name, total) in totals {
        if name.ends_with(WITH_RELEASED) {
            mixed.released.extend(total.released.clone());
            mixed.summary.add(&total.summary);
            mixed_count += 1;
        } else {
            rows.push(deployment(name, total, &faults_met(total)));
        }
    }
    if mixed_count > 0 {
        let name = format!("{mixed_count} of these, with a client of {}", list(&mixed.released));
        rows.push(deployment(&name, &mixed, "not required"));
    }
    rows.concat()
}

fn list(items: &BTreeSet<String>) -> String {
    items.iter().cloned().collect::<Vec<_>>().join(", ")
}

fn deployment(name: &str, total: &Total, faults: &str) -> String {
    let summary = &total.summary;
    let minutes = grouped(summary.time / (60 * SECOND));
    let rejected = summary.stale_writes.try_into().unwrap();
    let counts = [summary.contended_grants, summary.kills, rejected, summary.violations];
    let counts = counts.map(grouped).join(" | ");
    format!("| {name} | {minutes} | {faults} | {counts} |\n")
}

/// Names the version that most deployments ran, and then the exceptions.
fn versions(totals: &BTreeMap<String, Total>) -> String {
    let mut by_version = BTreeMap::<String, BTreeSet<String>>::new();
    for (name, total) in totals {
        let version = if total.commits.is_empty() {
            "an unrecorded version".to_owned()
        } else {
            format!("{} (`{}`)", list(&total.versions), list(&total.commits))
        };
        let is_mixed = name.ends_with(WITH_RELEASED);
        let row = if is_mixed { "the schedules with a released client" } else { name };
        by_version.entry(version).or_default().insert(row.to_owned());
    }

    let mut by_count = Vec::from_iter(by_version);
    by_count.sort_by_key(|(_, rows)| Reverse(rows.len()));
    let Some(((usual, _), others)) = by_count.split_first() else { return String::new() };
    let mut clauses = vec![format!("The searches ran on {usual}")];
    for (version, rows) in others {
        clauses.push(format!("{} ran on {version}", list(rows)));
    }
    clauses.join("; ") + "."
}

/// Turns the table in `findings.md` into a list of its causes, and keeps the text below it.
fn known_violations(findings: &str) -> String {
    const HEADER_LINES: usize = 2;
    let mut lines = Vec::new();
    for line in findings.lines().skip(HEADER_LINES) {
        match line.strip_prefix("| ").and_then(|row| row.split_once(" | ")) {
            Some((cause, _)) => lines.push(format!("- {cause}.\n")),
            None => lines.push(format!("{line}\n")),
        }
    }
    lines.concat()
}

fn causes(all: &Summary) -> String {
    let prefix = format!("{:?}: ", Rule::Exclusion);
    let mut rows = Vec::new();
    for (key, count) in &all.excuses {
        let Some(name) = key.strip_prefix(&prefix) else { continue };
        let cause = CAUSES.iter().find(|(excuse, _)| format!("{excuse:?}") == name);
        rows.push(format!("| {} | {} |\n", cause.map_or(name, |(_, text)| text), grouped(*count)));
    }
    rows.concat()
}

fn detection_rates(totals: &BTreeMap<String, Total>) -> String {
    let mut all = Rates::default();
    let mut columns = [Rates::default(), Rates::default()];
    for (name, total) in totals {
        all.add(&total.planted);
        columns[usize::from(is_simulated(name))].add(&total.planted);
    }

    let mut rows = Vec::new();
    for kind in all.0.keys() {
        let cells = columns.each_ref().map(|rates| match rates.0.get(kind) {
            Some(rate) => format!("{}% of {}", rate.percent(), grouped(rate.planted)),
            None => "not measured".to_owned(),
        });
        rows.push(format!("| {kind} | {} |\n", cells.join(" | ")));
    }
    rows.concat()
}

fn grouped(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", grouped(number / 1000), number % 1000),
    }
}
