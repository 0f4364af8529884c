//! Checks that jobs do not repeat, and that they obey pauses and triggers.
//!
//! Each run of a job is a [`Hold`] of the job's lock. The nodes store a job's completions, pauses
//! and triggers as *records*. An *outage* is a fault that prevents acquisitions, extended by the time
//! that the recovery may take.
//!
//! A violation that a fault explains is still reported, with the [`Excuse`] that `unless` attaches.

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
    for loss in faults.during(Effect::LostRecords, period) {
        // Several losses in quick succession can each destroy some copies of the record.
        let combined_losses = with_nearby_losses(facts, loss, period);
        if faults.cover_all_nodes(combined_losses.iter().copied()) {
            return Some(Excuse::LostRecords);
        }
        if faults.cover_all_nodes(combined_losses.iter().chain(&absences).copied()) {
            return Some(Excuse::UnreadRecords);
        }
    }
    None
}

/// Returns `loss`, and the other losses of records in `period` that may still have been unrepaired
/// during it.
fn with_nearby_losses<'a>(facts: &'a Facts<'_>, loss: &'a Span, period: Period) -> Vec<&'a Span> {
    // The clients copy the records back to a node soon after its quarantine, so an outage that
    // ended more than one TTL before `loss` does not count.

    let from = loss.from.saturating_sub(facts.ttl).max(period.from);
    let to = loss.to.min(period.to);

    let nearby_outages = facts.faults.outages(Period::new(from, to));
    nearby_outages.filter(|span| span.fault.has(Effect::LostRecords)).chain([loss]).collect()
}

/// Finds the runs that started after a success of the same occurrence. An occurrence is a job's
/// scheduled time, or 0 for a one-off job.
fn repeats(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    // Each run and its occurrence, by hold ID. The later events of a run carry only that ID.
    let mut started_runs = BTreeMap::new();
    // The latest success, by job name and occurrence.
    let mut successes = BTreeMap::new();

    for entry in facts.entries() {
        if let Event::JobStarted { hold: id, occurrence } = entry.event {
            let Some(run) = facts.hold(id) else { continue };
            started_runs.insert(run.id, (run, occurrence));

            // Remove the success, so that only the first run after it is reported.
            let earlier_success = successes.remove(&(run.lock, occurrence));
            if let Some(success) = earlier_success {
                findings.push(report_repeat(facts, &success, run, entry.at));
            }
        } else if let Event::JobSucceeded { hold: id } | Event::JobRecorded { hold: id } =
            entry.event
        {
            let Some(&(run, occurrence)) = started_runs.get(&id) else { continue };

            // `JobRecorded` follows `JobSucceeded` if the client confirms the completion record.
            let is_recorded = matches!(entry.event, Event::JobRecorded { .. });
            let success = Success { hold: run, at: entry.at, is_recorded };
            successes.insert((run.lock, occurrence), success);
        }
    }
    findings
}

/// Returns the finding for `second`, which repeated an occurrence that `first` had completed.
fn report_repeat(
    facts: &Facts<'_>,
    first: &Success<'_>,
    second: &Hold<'_>,
    repeated_at: Micros,
) -> Finding {
    let period = Period::new(first.hold.requested_at, repeated_at);
    let excuse = excuse_repeat(facts, first, second);
    let text = format!("{:?} ran {} again after {:?} had", second.id, second.lock, first.hold.id);
    Finding::new(Rule::JobRunsOnce, period, text).of_lock(second.lock).unless(excuse)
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
    fn recording_period(&self) -> Period {
        // `at` precedes the write, unless it is the time of the write's confirmation.
        Period::new(self.hold.work_ended.min(self.at), self.at + SECOND)
    }

    /// Whether a fault can have kept the client from writing the completion record.
    fn may_have_failed_to_record(&self, facts: &Facts<'_>) -> bool {
        let faults = &facts.faults;
        let client = self.hold.client();
        let recording = self.recording_period();

        let has_lost_lock = self.hold.lost.is_some();
        let has_stopped = faults.lives.get(&client).is_none_or(|life| life.to < recording.to);
        has_lost_lock || has_stopped || faults.leave_no_quorum(faults.absences(client, recording))
    }
}

/// Returns the excuse, if any, for `second` repeating an occurrence that `first` had completed: the
/// completion record was lost, it was never written, or a fault broke the job's lock.
fn excuse_repeat(facts: &Facts<'_>, first: &Success<'_>, second: &Hold<'_>) -> Option<Excuse> {
    if let Some(excuse) = lost_completion(facts, first, second) {
        return Some(excuse);
    }

    // No other excuse applies if the record was stored before the second call began.
    let was_recorded_in_time = first.is_recorded && first.at < second.requested_at;
    if was_recorded_in_time {
        return None;
    }

    if !first.is_recorded && first.may_have_failed_to_record(facts) {
        return Some(Excuse::NotRecorded);
    }

    // Otherwise, a fault must have let the second run take the lock before the record was written.
    let earliest_request = first.hold.requested_at.min(second.requested_at);
    let recorded_by = first.recording_period().to;
    let latest_takeover = second.granted_at.min(recorded_by);
    broken_during(facts, second.lock, Period::new(earliest_request, latest_takeover))
}

/// Returns an excuse if data loss can have hidden the completion record of `first` from `second`.
fn lost_completion(facts: &Facts<'_>, first: &Success<'_>, second: &Hold<'_>) -> Option<Excuse> {
    let faults = &facts.faults;
    let recording = first.recording_period();
    let reading = second.acquisition();
    let between = Period::new(recording.from, second.granted_at);

    // Stalls and latency can have made a node miss the read.
    let mut missed: Vec<_> = faults.delays(second.client(), reading).collect();

    // An unconfirmed write may be missing on any absent node. A confirmed one is on a majority, so the
    // nodes that missed it only matter if later data losses and the absences during the read leave no quorum.
    let losses = faults.during(Effect::LostRecords, between);
    let absences = faults.absences(second.client(), reading);
    let has_quorum_failed = faults.leave_no_quorum(losses.chain(absences));
    let do_missed_writes_count = !first.is_recorded || has_quorum_failed;
    if do_missed_writes_count {
        missed.extend(faults.absences(first.hold.client(), recording));
    }

    lost_records(facts, between, missed.into_iter())
}

/// A command of the operator.
struct Command {
    call: Call,
    sent_at: Micros,
    /// `None` if the result is unknown.
    result: Option<CommandResult>,
}

#[derive(Clone, Copy)]
struct CommandResult {
    returned_at: Micros,
    has_changed: bool,
}

impl Command {
    fn may_have_applied(&self, facts: &Facts<'_>) -> bool {
        let Some(result) = self.result else { return true };
        // After a lost reply, the call's own retry finds the request and can report no change.
        let call = Period::new(self.sent_at, result.returned_at);
        result.has_changed || facts.faults.outages(call).next().is_some()
    }

    fn has_applied_before(&self, at: Micros) -> bool {
        self.result.is_some_and(|result| result.has_changed && result.returned_at < at)
    }

    fn may_apply_after(&self, at: Micros) -> bool {
        self.result.is_none_or(|result| result.returned_at > at)
    }
}

/// Returns the operator's commands that made one of `calls`, oldest first.
fn commands(facts: &Facts<'_>, calls: &[Call]) -> Vec<Command> {
    let mut commands: Vec<Command> = Vec::new();
    for entry in facts.entries() {
        if let Event::Commanding(call) = entry.event {
            if calls.contains(&call) {
                commands.push(Command { call, sent_at: entry.at, result: None });
            }
        } else if let Event::Returned { call, outcome, .. } = &entry.event {
            let Some(last) = commands.last_mut() else { continue };
            if last.call != *call {
                continue;
            }

            let is_known = matches!(outcome, Outcome::Ok | Outcome::Unchanged);
            let result =
                CommandResult { returned_at: entry.at, has_changed: *outcome == Outcome::Ok };
            last.result = is_known.then_some(result);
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
    let cancellations = commands(facts, &[Call::CancelTrigger]);

    let mut findings = Vec::new();
    let mut previous_run_requested_at = 0;
    for run in runs(facts, Recipe::Triggers) {
        // Discard the triggers that were certainly cancelled before this run requested its lock.
        let latest_cancellation =
            cancellations.iter().rfind(|command| command.has_applied_before(run.requested_at));
        if let Some(cancellation) = latest_cancellation {
            unused_triggers.retain(|trigger| trigger.may_apply_after(cancellation.sent_at));
        }

        let has_trigger =
            unused_triggers.first().is_some_and(|trigger| trigger.sent_at <= run.granted_at);
        if has_trigger {
            unused_triggers.remove(0);
        } else {
            let since_previous_run = Period::new(previous_run_requested_at, run.granted_at);
            findings.push(report_extra_run(facts, run, since_previous_run));
        }
        previous_run_requested_at = run.requested_at;
    }
    findings
}

/// Returns the finding for a run without a trigger. It has an excuse if lost records or a broken
/// lock in `period` can have let the run reuse an earlier trigger.
fn report_extra_run(facts: &Facts<'_>, run: &Hold<'_>, period: Period) -> Finding {
    let excuse = lost_records(facts, period, facts.faults.outages(period))
        .or(broken_during(facts, run.lock, period));
    let text = format!("{:?} ran {} without a new trigger", run.id, run.lock);
    Finding::new(Rule::TriggerRunsOnce, period, text).of_lock(run.lock).unless(excuse)
}

fn paused_runs(facts: &Facts<'_>) -> Vec<Finding> {
    let commands = commands(facts, &[Call::PauseJob, Call::ResumeJob]);
    runs(facts, Recipe::Schedule).filter_map(|run| paused_run(facts, &commands, run)).collect()
}

/// Reports `run` if it started although the job was paused. `commands` contains the operator's
/// pause and resume commands, oldest first.
fn paused_run(facts: &Facts<'_>, commands: &[Command], run: &Hold<'_>) -> Option<Finding> {
    let faults = &facts.faults;
    let latest = commands.iter().rfind(|command| command.sent_at <= run.granted_at)?;
    if latest.call != Call::PauseJob {
        return None;
    }

    // A pause with an unknown result may not have applied.
    let paused_at = latest.result?.returned_at;

    // Allow a run shortly after the pause, because its client may have read the job's records just
    // before it. A fault can delay that run further.
    let is_delayed =
        faults.is_disturbed(run.client(), Period::new(paused_at, paused_at + START_DELAY));
    let grace_period = if is_delayed { facts.ttl } else { START_DELAY };
    if run.granted_at <= paused_at + grace_period {
        return None;
    }

    let period = Period::new(latest.sent_at, run.granted_at);
    let excuse = excuse_lost_pause(facts, run, Period::new(latest.sent_at, paused_at));
    let text = format!("{:?} ran {} although it was paused", run.id, run.lock);
    Some(Finding::new(Rule::PausedJobDoesNotRun, period, text).of_lock(run.lock).unless(excuse))
}

/// Excuses `run` if the nodes may have lost the pause before the run's client could read it. A
/// client that has read a pause restores it after a data loss, and so has no excuse.
fn excuse_lost_pause(facts: &Facts<'_>, run: &Hold<'_>, pause_call: Period) -> Option<Excuse> {
    let faults = &facts.faults;
    let until_run = Period::new(pause_call.from, run.granted_at);
    let may_be_lost = lost_records(facts, until_run, faults.outages(until_run)).is_some();

    let time_to_read = Period::new(pause_call.from, pause_call.to + START_DELAY);
    let could_read = faults.is_calm(run.client(), time_to_read);
    let may_be_unread = !could_read || faults.any(Effect::LostRecords, time_to_read);

    (may_be_lost && may_be_unread).then_some(Excuse::PauseNotRead)
}
