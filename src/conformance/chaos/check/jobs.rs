//! Checks that jobs do not repeat, and that they obey pauses and triggers.

use std::collections::BTreeMap;

use super::{
    super::{
        fault::Effect,
        history::{Call, Event, Micros, Outcome, SECOND},
        plan::Recipe,
    },
    Excuse, Facts, Finding, Hold, Rule,
    assumptions::broken_during,
    faults::{Period, Span},
};

/// How long a replica may take from reading a job's records to starting the job.
const START_DELAY: Micros = 3 * SECOND;

pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    [repeats(facts), extra_runs(facts), paused_runs(facts)].concat()
}

/// Returns why no node that replied had a record. The `missed` nodes missed its write or its read.
fn lost_records<'a>(
    facts: &'a Facts<'_>,
    period: Period,
    missed: impl Iterator<Item = &'a Span>,
) -> Option<Excuse> {
    let faults = &facts.faults;
    if faults.any(Effect::UndetectedLoss, period) {
        return Some(Excuse::LostRecords);
    }

    let missed: Vec<_> = missed.collect();
    for loss in faults.during(Effect::LostRecords, period) {
        // The clients copy the records to a node soon after its quarantine.
        let recent = (loss.from.saturating_sub(facts.ttl).max(period.0), loss.to.min(period.1));
        let lost = || {
            faults.outages(recent).filter(|span| span.fault.has(Effect::LostRecords)).chain([loss])
        };
        if faults.cover_all_nodes(lost()) {
            return Some(Excuse::LostRecords);
        }
        if faults.cover_all_nodes(lost().chain(missed.iter().copied())) {
            return Some(Excuse::UnreadRecords);
        }
    }
    None
}

fn repeats(facts: &Facts<'_>) -> Vec<Finding> {
    let (mut findings, mut occurrences) = (Vec::new(), BTreeMap::new());
    // The latest success of each occurrence.
    let mut successes: BTreeMap<(&str, u64), Success<'_>> = BTreeMap::new();
    for entry in facts.entries() {
        if let Event::JobStarted { hold, occurrence } = entry.event {
            let Some(hold) = facts.hold(hold) else { continue };
            occurrences.insert(hold.id, (hold, occurrence));
            let Some(success) = successes.remove(&(hold.lock, occurrence)) else {
                continue;
            };
            let first = success.hold;
            let period = (first.since, entry.at);
            let excuse = excuse_repeat(facts, &success, hold);
            let text = format!("{:?} ran {} again after {:?} had", hold.id, hold.lock, first.id);
            findings.push(
                Finding::new(Rule::JobRunsOnce, period, text).of_lock(hold.lock).unless(excuse),
            );
        } else if let Event::JobSucceeded { hold } | Event::JobRecorded { hold } = entry.event {
            let Some((hold, occurrence)) = occurrences.get(&hold) else { continue };
            let is_recorded = matches!(entry.event, Event::JobRecorded { .. });
            successes.insert((hold.lock, *occurrence), Success { hold, at: entry.at, is_recorded });
        }
    }
    findings
}

/// The successful end of a run.
struct Success<'a> {
    hold: &'a Hold<'a>,
    at: Micros,
    /// Whether the client reported that it had stored the record.
    is_recorded: bool,
}

fn excuse_repeat(facts: &Facts<'_>, first: &Success<'_>, second: &Hold<'_>) -> Option<Excuse> {
    let faults = &facts.faults;
    let recording = (first.hold.ended.min(first.at), first.at + SECOND);

    let missed_write = faults.absences(first.hold.client(), recording);
    let missed_read = faults.delays(second.client(), (second.since, second.from));
    let lost = lost_records(facts, (recording.0, second.from), missed_write.chain(missed_read));
    if lost.is_some() || first.is_recorded && first.at < second.since {
        return lost;
    }

    let client = first.hold.client();
    let is_interrupted = first.hold.lost.is_some()
        || faults.lives.get(&client).is_none_or(|life| life.to < recording.1)
        || faults.leave_no_quorum(faults.absences(client, recording));
    if is_interrupted && !first.is_recorded {
        return Some(Excuse::NotRecorded);
    }
    broken_during(
        facts,
        second.lock,
        (first.hold.since.min(second.since), recording.1.min(second.from)),
    )
}

/// A command of the operator.
struct Command {
    call: Call,
    from: Micros,
    /// When it returned and whether it changed anything, if its result is known.
    result: Option<(Micros, bool)>,
}

fn commands(facts: &Facts<'_>, calls: &[Call]) -> Vec<Command> {
    let mut commands: Vec<Command> = Vec::new();
    for entry in facts.entries() {
        if let Event::Commanding(call) = entry.event {
            let command = Command { call, from: entry.at, result: None };
            commands.extend(calls.contains(&call).then_some(command));
        } else if let Event::Returned { call, outcome, .. } = &entry.event {
            let Some(last) = commands.last_mut().filter(|last| last.call == *call) else {
                continue;
            };
            let is_known = matches!(outcome, Outcome::Ok | Outcome::Unchanged);
            last.result = is_known.then_some((entry.at, *outcome == Outcome::Ok));
        }
    }
    commands
}

fn runs<'a>(facts: &'a Facts<'a>, recipe: Recipe) -> impl Iterator<Item = &'a Hold<'a>> {
    let lock = facts.history.plan.lock(recipe);
    facts.holds.iter().filter(move |hold| hold.lock == lock)
}

/// Each run of the job without occurrences needs a trigger that no earlier run has used.
fn extra_runs(facts: &Facts<'_>) -> Vec<Finding> {
    let mut triggers = commands(facts, &[Call::TriggerJob]);
    // After a lost reply, the call's own retry finds the request and can report no change.
    triggers.retain(|trigger| {
        let is_calm = |to| facts.faults.outages((trigger.from, to)).next().is_none();
        trigger.result.is_none_or(|(to, has_changed)| has_changed || !is_calm(to))
    });
    let withdrawals = commands(facts, &[Call::CancelTrigger]);
    let (mut findings, mut previous) = (Vec::new(), 0);
    for run in runs(facts, Recipe::Triggers) {
        // A run that had already begun can be recorded up to a TTL after a withdrawal.
        let is_settled = |command: &&Command| {
            command.result.is_some_and(|(to, has_changed)| has_changed && to < run.since)
        };
        if let Some(withdrawal) = withdrawals.iter().rfind(is_settled) {
            triggers.retain(|trigger| trigger.result.is_none_or(|(to, _)| to > withdrawal.from));
        }
        let period = (std::mem::replace(&mut previous, run.since), run.from);
        if triggers.first().is_some_and(|trigger| trigger.from <= run.from) {
            triggers.remove(0);
            continue;
        }
        let excuse = lost_records(facts, period, facts.faults.outages(period))
            .or(broken_during(facts, run.lock, period));
        let text = format!("{:?} ran {} without a new trigger", run.id, run.lock);
        findings.push(
            Finding::new(Rule::TriggerRunsOnce, period, text).of_lock(run.lock).unless(excuse),
        );
    }
    findings
}

fn paused_runs(facts: &Facts<'_>) -> Vec<Finding> {
    let commands = commands(facts, &[Call::PauseJob, Call::ResumeJob]);
    let faults = &facts.faults;
    let check = |run: &Hold<'_>| {
        let mut earlier = commands.iter().rev().skip_while(|command| command.from > run.from);
        let pause = earlier.next().filter(|command| command.call == Call::PauseJob)?;
        let (paused, _) = pause.result?;
        let is_delayed = faults.is_disturbed(run.client(), (paused, paused + START_DELAY));
        let delay = if is_delayed { facts.ttl } else { START_DELAY };
        let period = (pause.from, run.from);
        // A replica restores a lost pause if it had time to read it first.
        let has_read = faults.is_calm(run.client(), (pause.from, paused + START_DELAY))
            && !faults.any(Effect::LostRecords, (pause.from, paused + START_DELAY));
        let is_lost = lost_records(facts, period, faults.outages(period)).is_some();
        let excuse = (is_lost && !has_read).then_some(Excuse::PauseNotRead);
        let text = format!("{:?} ran {} although it was paused", run.id, run.lock);
        let finding = Finding::new(Rule::PausedJobDoesNotRun, period, text);
        (run.from > paused + delay).then(|| finding.of_lock(run.lock).unless(excuse))
    };
    runs(facts, Recipe::Schedule).filter_map(check).collect()
}
