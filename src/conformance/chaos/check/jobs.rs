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

/// Returns an excuse if data loss in `period` can have hidden a job record from a client: either
/// all nodes lost the record, or the remaining nodes missed its write or its read.
///
/// `absences` contains the faults that can have made a node miss that write or read.
fn lost_records<'a>(
    facts: &'a Facts<'_>,
    period: Period,
    absences: impl Iterator<Item = &'a Span>,
) -> Option<Excuse> {
    let faults = &facts.faults;
    if faults.any(Effect::UndetectedLoss, period) {
        return Some(Excuse::LostRecords);
    }

    let absences: Vec<_> = absences.collect();
    let (period_start, period_end) = period;
    for loss in faults.during(Effect::LostRecords, period) {
        // Losses on different nodes add up only if their outages are at most one TTL apart, because
        // the clients copy the records back to a node soon after its quarantine.
        let from = loss.from.saturating_sub(facts.ttl).max(period_start);
        let to = loss.to.min(period_end);
        let nearby_losses =
            faults.outages((from, to)).filter(|span| span.fault.has(Effect::LostRecords));
        let combined_losses: Vec<_> = nearby_losses.chain([loss]).collect();

        if faults.cover_all_nodes(combined_losses.iter().copied()) {
            return Some(Excuse::LostRecords);
        }
        if faults.cover_all_nodes(combined_losses.iter().chain(&absences).copied()) {
            return Some(Excuse::UnreadRecords);
        }
    }
    None
}

/// Finds the runs that started after a success of the same occurrence. An occurrence is a job's
/// scheduled time, or 0 for a one-off job.
fn repeats(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut runs_by_hold = BTreeMap::new();
    // The latest success of each occurrence.
    let mut successes: BTreeMap<(&str, u64), Success<'_>> = BTreeMap::new();

    for entry in facts.entries() {
        if let Event::JobStarted { hold, occurrence } = entry.event {
            let Some(hold) = facts.hold(hold) else { continue };
            runs_by_hold.insert(hold.id, (hold, occurrence));
            // Remove the success, so that only the first run after it is reported.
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
            let Some((hold, occurrence)) = runs_by_hold.get(&hold) else { continue };

            // `JobRecorded` follows `JobSucceeded` if the client confirms the completion record.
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

impl Success<'_> {
    /// Returns the period in which the client wrote the completion record.
    fn recording(&self) -> Period {
        // `at` precedes the write, unless it is the time of the write's confirmation.
        (self.hold.work_ended.min(self.at), self.at + SECOND)
    }
}

/// Returns the excuse, if any, for `second` repeating an occurrence that `first` had completed: the
/// completion record was lost, it was never written, or a fault broke the job's lock.
fn excuse_repeat(facts: &Facts<'_>, first: &Success<'_>, second: &Hold<'_>) -> Option<Excuse> {
    let faults = &facts.faults;
    let recording = first.recording();
    let (_, recording_end) = recording;

    if let Some(excuse) = lost_completion(facts, first, second) {
        return Some(excuse);
    }

    // No other excuse applies if the record was stored before the second call began.
    let was_recorded_in_time = first.is_recorded && first.at < second.since;
    if was_recorded_in_time {
        return None;
    }

    // The first client may have failed to write the record: it lost the lock, stopped, or had no
    // quorum.
    let client = first.hold.client();
    let is_interrupted = first.hold.lost.is_some()
        || faults.lives.get(&client).is_none_or(|life| life.to < recording_end)
        || faults.leave_no_quorum(faults.absences(client, recording));
    if is_interrupted && !first.is_recorded {
        return Some(Excuse::NotRecorded);
    }

    // Otherwise, a fault must have let the second run take the lock before the record was written.
    let earliest_request = first.hold.since.min(second.since);
    let second_grant = second.from;
    broken_during(facts, second.lock, (earliest_request, second_grant.min(recording_end)))
}

/// Returns an excuse if data loss can have hidden the completion record of `first` from `second`.
fn lost_completion(facts: &Facts<'_>, first: &Success<'_>, second: &Hold<'_>) -> Option<Excuse> {
    let faults = &facts.faults;
    let recording = first.recording();
    let reading = (second.since, second.from);
    let between = (recording.0, second.from);

    // Collect the faults that can have made a node miss the read or the write. If the write was
    // confirmed (`is_recorded`), a majority stored it. The nodes that missed it then only matter if
    // `failures`, the data losses and absences since the write, leave no quorum.
    let failures = faults
        .during(Effect::LostRecords, between)
        .chain(faults.absences(second.client(), reading));
    // `delays` are stalls and latency. `absences` also include quarantines.
    let mut missed: Vec<_> = faults.delays(second.client(), reading).collect();
    if !first.is_recorded || faults.leave_no_quorum(failures) {
        missed.extend(faults.absences(first.hold.client(), recording));
    }

    lost_records(facts, between, missed.into_iter())
}

/// A command of the operator.
struct Command {
    call: Call,
    from: Micros,
    /// When it returned and whether it changed anything, if its result is known.
    result: Option<(Micros, bool)>,
}

impl Command {
    fn may_have_applied(&self, facts: &Facts<'_>) -> bool {
        let Some((to, has_changed)) = self.result else { return true };
        // After a lost reply, the call's own retry finds the request and can report no change.
        has_changed || facts.faults.outages((self.from, to)).next().is_some()
    }

    fn has_applied_before(&self, at: Micros) -> bool {
        self.result.is_some_and(|(to, has_changed)| has_changed && to < at)
    }

    fn may_apply_after(&self, at: Micros) -> bool {
        self.result.is_none_or(|(to, _)| to > at)
    }
}

fn commands(facts: &Facts<'_>, calls: &[Call]) -> Vec<Command> {
    let mut commands: Vec<Command> = Vec::new();
    for entry in facts.entries() {
        if let Event::Commanding(call) = entry.event {
            if calls.contains(&call) {
                commands.push(Command { call, from: entry.at, result: None });
            }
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

/// Finds the runs of the trigger-only job that no trigger accounts for. Each run consumes the
/// oldest unused trigger, which must have been requested before the run started.
fn extra_runs(facts: &Facts<'_>) -> Vec<Finding> {
    let mut unused_triggers = commands(facts, &[Call::TriggerJob]);
    unused_triggers.retain(|trigger| trigger.may_have_applied(facts));
    let withdrawals = commands(facts, &[Call::CancelTrigger]);

    let mut findings = Vec::new();
    let mut previous_run_since = 0;
    for run in runs(facts, Recipe::Triggers) {
        let period = (previous_run_since, run.from);
        previous_run_since = run.since;

        // A withdrawal cancels the earlier triggers, unless the run may already have begun.
        let withdrawal = withdrawals.iter().rfind(|command| command.has_applied_before(run.since));
        if let Some(withdrawal) = withdrawal {
            unused_triggers.retain(|trigger| trigger.may_apply_after(withdrawal.from));
        }

        let has_trigger = unused_triggers.first().is_some_and(|trigger| trigger.from <= run.from);
        if has_trigger {
            unused_triggers.remove(0);
            continue;
        }

        // The run has no trigger. Lost records or a broken lock can have let it reuse an earlier
        // one.
        let excuse = lost_records(facts, period, facts.faults.outages(period))
            .or(broken_during(facts, run.lock, period));
        let text = format!("{:?} ran {} without a new trigger", run.id, run.lock);
        let finding = Finding::new(Rule::TriggerRunsOnce, period, text);
        findings.push(finding.of_lock(run.lock).unless(excuse));
    }
    findings
}

fn paused_runs(facts: &Facts<'_>) -> Vec<Finding> {
    let commands = commands(facts, &[Call::PauseJob, Call::ResumeJob]);
    runs(facts, Recipe::Schedule).filter_map(|run| paused_run(facts, &commands, run)).collect()
}

/// Reports `run` if it started although the job was paused. `commands` contains the operator's
/// pause and resume commands, oldest first.
fn paused_run(facts: &Facts<'_>, commands: &[Command], run: &Hold<'_>) -> Option<Finding> {
    let faults = &facts.faults;
    let latest = commands.iter().rfind(|command| command.from <= run.from)?;
    if latest.call != Call::PauseJob {
        return None;
    }

    // A pause with an unknown result may not have applied.
    let (paused_at, _) = latest.result?;

    // Allow a run shortly after the pause, because its client may have read the job's records just
    // before it. A fault can delay that run further.
    let is_delayed = faults.is_disturbed(run.client(), (paused_at, paused_at + START_DELAY));
    let delay = if is_delayed { facts.ttl } else { START_DELAY };
    if run.from <= paused_at + delay {
        return None;
    }

    // A client that has read the pause restores it after a data loss. A lost pause is therefore
    // only an excuse if the client may have been unable to read it first.
    let reading = (latest.from, paused_at + START_DELAY);
    let has_read =
        faults.is_calm(run.client(), reading) && !faults.any(Effect::LostRecords, reading);
    let period = (latest.from, run.from);
    let is_lost = lost_records(facts, period, faults.outages(period)).is_some();
    let excuse = (is_lost && !has_read).then_some(Excuse::PauseNotRead);

    let text = format!("{:?} ran {} although it was paused", run.id, run.lock);
    Some(Finding::new(Rule::PausedJobDoesNotRun, period, text).of_lock(run.lock).unless(excuse))
}
