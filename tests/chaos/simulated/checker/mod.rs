//! Each rule must reject a small history, and each excuse must be no wider than its sentence.

mod excuses;
mod failures;
mod readers;

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use quorumlock::conformance::chaos::{
    Call, ClientId,
    Effect::{self, *},
    Entry, Event, Excuse, Fault, History, Id, Mode, Outcome, Plan, Profile, Recipe, Rule, Summary,
    check,
};

/// A history with a TTL of 10 s and two clients. Times are in milliseconds.
#[derive(Clone)]
struct Script(History);

const A: Id = (1, 0);
const B: Id = (2, 0);
const C: Id = (2, 1);

fn script(nodes: usize) -> Script {
    let plan = Plan { recipes: vec![Recipe::Probe], ..Plan::draw(0, &[]) };
    let profile = Profile { is_virtual: true, ..Profile::new("script", nodes, plan.ttl) };
    let started = || Event::Started { is_released: false };
    let script = Script(History::new(plan, profile, Vec::new()));
    script.at(0, 1, started()).at(0, 2, started()).probe(0, 1, true).probe(0, 2, true)
}

impl Script {
    fn at(mut self, ms: u64, client: ClientId, event: Event) -> Self {
        self.0.entries.push(Entry { at: ms * 1_000, client, event });
        self.0.entries.sort_by_key(|entry| entry.at);
        self
    }

    fn returned(self, ms: u64, client: ClientId, call: Call, outcome: Outcome) -> Self {
        self.at(ms, client, Event::Returned { call, since: ms * 1_000, outcome })
    }

    fn probe(self, ms: u64, client: ClientId, succeeds: bool) -> Self {
        let outcome = if succeeds { Outcome::Ok } else { Outcome::Unavailable(String::new()) };
        self.returned(ms, client, Call::Acquire(Recipe::Probe), outcome)
    }

    fn failing(self, seconds: std::ops::Range<u64>, is_ready: bool) -> Self {
        seconds.fold(self, |script, second| {
            script.at(second * 1_000, 1, Event::Ready(is_ready)).probe(second * 1_000, 1, false)
        })
    }

    /// Grants a lock with a validity of 9.9 s.
    fn grant_as(self, ms: u64, hold: Id, lock: &str, mode: Mode, token: Option<u64>) -> Self {
        let (lock, since, until) = (lock.to_owned(), ms * 1_000, (ms + 9_900) * 1_000);
        self.at(ms, hold.0, Event::Granted { hold, lock, mode, token, since, until })
    }

    fn grant(self, ms: u64, hold: Id) -> Self {
        self.grant_as(ms, hold, "x", Mode::Exclusive, None)
    }

    fn end(self, ms: u64, hold: Id, is_lost: bool) -> Self {
        self.at(ms, hold.0, Event::Ended { hold, is_lost })
    }

    fn fault(self, (from, to): (u64, u64), nodes: &[usize], effects: &[Effect]) -> Self {
        let id = (0, u32::try_from(self.0.entries.len()).unwrap());
        let (name, lock) = ("fault".to_owned(), Some("x".to_owned()));
        let fault =
            Fault { name, effects: effects.into(), nodes: nodes.into(), client: None, lock };
        self.at(from, 0, Event::FaultBegan { id, fault }).at(to, 0, Event::FaultEnded { id })
    }

    /// A fault that affects only one client.
    fn fault_of(
        self,
        client: ClientId,
        (from, to): (u64, u64),
        nodes: &[usize],
        effects: &[Effect],
    ) -> Self {
        let id = (0, u32::try_from(self.0.entries.len()).unwrap());
        let fault = Fault {
            name: "fault".to_owned(),
            effects: effects.into(),
            nodes: nodes.into(),
            client: Some(client),
            lock: None,
        };
        self.at(from, 0, Event::FaultBegan { id, fault }).at(to, 0, Event::FaultEnded { id })
    }

    fn job(self, ms: u64, hold: Id, lock: &str) -> Self {
        (self.grant_as(ms, hold, lock, Mode::Exclusive, None))
            .at(ms, hold.0, Event::JobStarted { hold, occurrence: ms / 100_000 })
            .at(ms + 1, hold.0, Event::JobSucceeded { hold })
            .end(ms + 1, hold, false)
    }

    fn command(self, ms: u64, call: Call) -> Self {
        self.at(ms, 1, Event::Commanding(call)).returned(ms, 1, call, Outcome::Ok)
    }

    fn resume(self, ms: u64, hold: Option<Id>) -> Self {
        let outcome = if hold.is_some() { Outcome::Ok } else { Outcome::Gone };
        let script = self.at(ms, 2, Event::Resuming { ticket: A });
        let script =
            hold.into_iter().fold(script, |script, id| script.grant(ms, id).end(ms + 1, id, false));
        script.at(ms, 2, Event::Resumed { ticket: A, hold, outcome })
    }

    fn with(mut self, recipe: Recipe) -> Self {
        self.0.plan.recipes.push(recipe);
        self
    }

    /// Asserts the rules that are violated without an excuse.
    #[track_caller]
    fn violates(&self, rules: &[Rule]) {
        let findings = check(&self.clone().at(200_000, 0, Event::Requests(0)).0);
        let unexcused = findings.iter().filter(|finding| finding.excuse.is_none());
        let found: BTreeSet<_> = unexcused.map(|finding| finding.rule).collect();
        assert_eq!(found, rules.iter().copied().collect(), "{findings:#?}");
    }
}

#[test]
fn promised_validity_counts_even_if_the_holder_is_never_heard_of_again() {
    let held = script(1).grant(1_000, A);
    held.clone().grant(10_899, B).violates(&[Rule::Exclusion]);
    held.clone().grant(10_900, B).violates(&[]);
    held.clone().end(2_000, A, false).grant(2_000, B).violates(&[]);
    let renewed = held.at(5_000, 1, Event::Renewed { hold: A, until: 14_900_000 });
    renewed.grant(12_000, B).violates(&[Rule::Exclusion]);
}

#[test]
fn only_a_broken_assumption_during_the_hold_excuses_a_second_holder() {
    let overlap = script(1).grant(5_000, A).grant(7_000, B);
    for effect in [ClockJump, UndetectedLoss, PausedLeader, ForcedRelease] {
        overlap.clone().fault((6_000, 6_001), &[0], &[effect]).violates(&[]);
        overlap.clone().fault((4_000, 4_999), &[0], &[effect]).violates(&[Rule::Exclusion]);
        overlap.clone().fault((7_001, 8_000), &[0], &[effect]).violates(&[Rule::Exclusion]);
    }
    let ordinary = [Stall, Quarantine, LostLocks, LostRecords, Reordering, ClockSetBack];
    overlap.fault((6_000, 6_001), &[0], &ordinary).violates(&[Rule::Exclusion]);
}

#[test]
fn readers_and_permits_overlap_only_as_allowed() {
    let hold = |script: Script, id, mode| script.grant_as(1_000, id, "x", mode, None);
    let readers = hold(hold(script(1), A, Mode::Read), B, Mode::Read);
    readers.violates(&[]);
    hold(readers, C, Mode::Exclusive).violates(&[Rule::Exclusion]);
    hold(hold(script(1), A, Mode::Exclusive), B, Mode::Read).violates(&[Rule::Exclusion]);
    let permits = hold(hold(script(1), A, Mode::Permit(2)), B, Mode::Permit(2));
    permits.violates(&[]);
    hold(permits, C, Mode::Permit(2)).violates(&[Rule::Exclusion]);
}

#[test]
fn token_must_increase_even_after_a_quarantine() {
    let first = script(1).grant_as(1_000, A, "x", Mode::Exclusive, Some(5));
    let first = first.fault((12_000, 13_000), &[0], &[Quarantine, LostRecords]);
    let next = |token| first.clone().grant_as(30_000, B, "x", Mode::Exclusive, Some(token));
    next(6).violates(&[]);
    next(5).violates(&[Rule::IncreasingTokens]);
    next(4).fault((11_000, 11_000), &[0], &[ClockSetBack]).violates(&[]);
}

#[test]
fn guard_must_be_truthful() {
    let paused = script(1).grant(1_000, A).grant(12_000, B).end(13_000, A, false);
    paused.violates(&[]);
    paused.clone().at(13_001, 1, Event::Confirmed { hold: A }).violates(&[Rule::ReleaseResult]);
    paused.at(13_010, 1, Event::Outlived { hold: A }).violates(&[Rule::WorkEndsWithGuard]);
    let (lock, mode) = ("x".to_owned(), Mode::Read);
    let expired = Event::Granted { hold: A, lock, mode, token: None, since: 0, until: 1_000 };
    script(1).at(1, 1, expired).violates(&[Rule::ValidGrant]);
}

#[test]
fn ticket_resumes_once_and_lasts_until_a_quarantine() {
    let detached = Event::Detached { hold: A, ticket: String::new(), until: 40_000_000 };
    let issued = script(1).grant(20_000, A).end(20_001, A, false).at(20_002, 1, detached);
    issued.clone().resume(21_000, Some(B)).resume(22_000, None).violates(&[]);
    let twice = issued.clone().resume(21_000, Some(B)).resume(22_000, Some(C));
    twice.fault((21_500, 21_600), &[0], &[Quarantine]).violates(&[Rule::TicketResumesOnce]);
    issued.clone().grant(21_000, B).violates(&[Rule::TicketSurvives]);
    issued.clone().resume(40_000, None).violates(&[]);
    let gone = issued.resume(30_000, None);
    gone.clone().fault((1_000, 2_000), &[0], &[Quarantine]).violates(&[Rule::TicketSurvives]);
    gone.fault((25_000, 26_000), &[0], &[Quarantine]).violates(&[]);
}

#[test]
fn job_repeats_only_if_all_nodes_may_have_lost_its_record() {
    let twice = script(3).job(1_000, A, "x").job(50_000, B, "x");
    twice.violates(&[Rule::JobRunsOnce]);
    twice.clone().fault((20_000, 20_001), &[0, 1], &[LostRecords]).violates(&[Rule::JobRunsOnce]);
    twice.clone().fault((20_000, 20_001), &[0, 1, 2], &[LostRecords]).violates(&[]);
    let interrupted = twice.fault((1_001, 15_000), &[0, 1], &[Stall]);
    interrupted.violates(&[]);
    interrupted.at(1_002, 1, Event::JobRecorded { hold: A }).violates(&[Rule::JobRunsOnce]);
}

#[test]
fn job_obeys_the_operator() {
    let triggered = script(1).command(1_000, Call::TriggerJob).job(2_000, A, "triggered");
    triggered.violates(&[]);
    triggered.job(120_000, B, "triggered").violates(&[Rule::TriggerRunsOnce]);
    let paused = script(1).command(1_000, Call::PauseJob).job(30_000, B, "scheduled");
    paused.clone().command(29_000, Call::ResumeJob).violates(&[]);
    paused.clone().fault((1_500, 2_000), &[0], &[LostRecords]).violates(&[]);
    paused.fault((9_000, 9_500), &[0], &[LostRecords]).violates(&[Rule::PausedJobDoesNotRun]);
}

#[test]
fn holder_survives_a_short_stall_and_a_failed_minority() {
    let renewed = Event::Renewed { hold: A, until: 40_000_000 };
    let lost =
        |nodes| script(nodes).grant(1_000, A).at(30_100, 1, renewed.clone()).end(40_000, A, true);
    lost(1).fault((31_000, 35_000), &[0], &[Stall, Quarantine]).violates(&[Rule::HolderSurvives]);
    lost(1).fault((31_000, 36_000), &[0], &[Stall]).violates(&[]);
    lost(1).fault((11_000, 26_000), &[0], &[Stall]).violates(&[Rule::HolderSurvives]);
    lost(1).fault((11_000, 50_000), &[0], &[Latency]).violates(&[Rule::HolderSurvives]);
    lost(3).fault((31_000, 50_000), &[0], &[Stall]).violates(&[Rule::HolderSurvives]);
    lost(3).fault((31_000, 50_000), &[0, 1], &[Stall]).violates(&[]);
}

#[test]
fn locks_are_granted_while_a_quorum_works() {
    let refused = script(3).failing(10..24, false);
    refused.clone().fault((9_000, 30_000), &[0], &[Stall]).violates(&[Rule::FreeLockIsGranted]);
    refused.clone().fault((9_000, 10_000), &[0, 1], &[Stall]).violates(&[Rule::FreeLockIsGranted]);
    refused.fault((9_000, 10_000), &[0, 1], &[Quarantine]).violates(&[]);
    script(1).with(Recipe::Election).violates(&[Rule::ElectionHasLeader]);
    let healed = script(1).with(Recipe::Run).at(5_000, 0, Event::Healed).probe(6_000, 1, true);
    healed.clone().probe(6_000, 2, true).violates(&[Rule::Recovery]);
    let used = healed.grant_as(7_000, A, "hot", Mode::Exclusive, None);
    used.violates(&[Rule::Recovery]);
    used.probe(6_000, 2, true).violates(&[]);
}

#[test]
fn request_limit_counts_the_membership_locks_only_while_they_can_be_held() {
    // The three clients may send 15 requests per second, plus 20 per held lock.
    let outage = script(1).fault((1_000, 40_000), &[0], &[Stall, Refusal]);
    let assert_limit = |mut script: Script, ttl_seconds, limit| {
        script.0.plan.ttl = Duration::from_secs(ttl_seconds);
        let counted = script.at(20_000, 0, Event::Requests(0));
        counted.clone().at(30_000, 0, Event::Requests(limit)).violates(&[]);
        counted.at(30_000, 0, Event::Requests(limit + 1)).violates(&[Rule::BoundedRequests]);
    };

    // The locks expire after the measurement, halfway through it, and before it.
    let member = outage.clone().at(500, 1, Event::JoiningPartitions);
    assert_limit(member.clone(), 60, 550);
    assert_limit(member.clone(), 24, 350);
    assert_limit(member.clone(), 10, 150);

    let call = Call::Acquire(Recipe::Partitions);
    let left = member.clone().returned(5_000, 1, call, Outcome::Ok);
    let stopped = member.at(5_000, 1, Event::Stopping).at(5_001, 1, Event::Exited { error: None });
    let late = outage.at(2_000, 1, Event::JoiningPartitions);
    for script in [left, stopped, late] {
        assert_limit(script, 60, 150);
    }
}

#[test]
fn client_behaves_during_and_after_an_outage() {
    let outage = script(1).fault((1_000, 40_000), &[0], &[Stall]);
    outage.clone().failing(2..30, false).violates(&[]);
    let ready = outage.clone().failing(2..20, true);
    ready.clone().violates(&[Rule::Readiness]);
    let (call, outcome) = (Call::Acquire(Recipe::Once), Outcome::Unchanged);
    ready.at(11_500, 1, Event::Returned { call, since: 11_400_000, outcome }).violates(&[]);
    let counted = outage.clone().at(20_000, 0, Event::Requests(0));
    counted.clone().at(30_000, 0, Event::Requests(200)).violates(&[]);
    counted.clone().at(30_000, 0, Event::Requests(500)).violates(&[Rule::BoundedRequests]);
    let joined = counted.clone().at(29_000, 3, Event::Started { is_released: false });
    joined.clone().at(30_000, 0, Event::Requests(500)).violates(&[]);
    joined.at(30_000, 0, Event::Requests(700)).violates(&[Rule::BoundedRequests]);
    let refused = counted.fault((1_000, 40_000), &[0], &[Stall, Refusal]);
    refused.at(30_000, 0, Event::Requests(200)).violates(&[Rule::BoundedRequests]);
    let memory = outage.clone().at(5_000, 1, Event::Memory(10_000));
    memory.at(60_000, 1, Event::Memory(50_000)).violates(&[Rule::Cleanup]);
    for (event, rule) in [
        (Event::Leftovers { locks: vec!["x".to_owned()] }, Rule::Cleanup),
        (Event::Idle { requests: 1 }, Rule::Cleanup),
        (Event::Ceased, Rule::NoPermanentError),
        (Event::Exited { error: Some(String::new()) }, Rule::NoPermanentError),
    ] {
        outage.clone().at(60_000, 1, event).violates(&[rule]);
    }
}

#[test]
fn old_or_small_fault_excuses_nothing() {
    let (lock, mode, token) = ("x".to_owned(), Mode::Exclusive, None);
    let late = Event::Granted { hold: B, lock, mode, token, since: 0, until: 70_000_000 };
    let freed = script(1).fault((2_000, 90_000), &[], &[ForcedRelease]);
    freed.grant(60_000, A).at(62_000, 2, late).violates(&[Rule::Exclusion]);

    let stall = || Event::Stalled { since: 15_000_000 };
    let lost = script(3).at(15_300, 1, stall()).grant(20_000, A).end(29_900, A, true);
    lost.violates(&[Rule::HolderSurvives]);

    let repeated = script(5).job(1_000, A, "x").job(50_000, B, "x").at(15_300, 2, stall());
    repeated.fault((20_000, 20_001), &[0], &[LostRecords]).violates(&[Rule::JobRunsOnce]);
    let repeated = script(5).job(20_000, A, "x").job(21_000, B, "x");
    repeated.fault((15_000, 15_100), &[0], &[Stall]).violates(&[Rule::JobRunsOnce]);

    let set_back = script(3).fault((1_000, 1_000), &[0], &[ClockSetBack]);
    set_back.failing(10..190, false).violates(&[Rule::FreeLockIsGranted]);

    let withdrawn = script(1).command(1_000, Call::TriggerJob).command(1_100, Call::CancelTrigger);
    let triggered = withdrawn.command(50_000, Call::TriggerJob).job(51_000, A, "triggered");
    triggered.job(120_000, B, "triggered").violates(&[Rule::TriggerRunsOnce]);
}

#[test]
fn summary_names_what_never_occurred() {
    let mut history = script(1).fault((1, 2), &[0], &[]).0;
    history.declared_faults = vec!["fault".to_owned(), "other".to_owned()];
    let saved = History::from_json_lines(&history.to_json_lines()).unwrap();
    let summary = Summary::new(&saved, &[]);
    let unreached = summary.unreached();
    assert!(unreached.contains(&"other") && unreached.contains(&"Resume gone"));
    assert!(!unreached.contains(&"fault") && !unreached.contains(&"Probe ok"));
}

#[test]
fn each_excuse_quotes_the_manual() {
    for excuse in Excuse::ALL {
        let (page, words) = excuse.sentence();
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(page);
        assert!(fs::read_to_string(path).unwrap().contains(words), "{excuse:?}: {words}");
    }
}

#[test]
fn quarantine_does_not_elapse_without_clients() {
    let restarts = script(3).fault((1_000, 2_000), &[0], &[Quarantine]);
    let restarts = restarts.fault((5_000, 60_000), &[1], &[Quarantine]);
    let started = restarts.at(60_000, 3, Event::Started { is_released: false });
    let failing = (61..71).fold(started.probe(60_000, 3, true), |script, second| {
        script.probe(second * 1_000, 3, false)
    });
    let one_left = failing.at(4_000, 1, Event::Stopping);
    one_left.violates(&[Rule::FreeLockIsGranted]);
    let none_left = one_left.at(4_000, 2, Event::Stopping);
    none_left.violates(&[]);
    none_left
        .at(5_010, 4, Event::Started { is_released: false })
        .violates(&[Rule::FreeLockIsGranted]);
}

#[test]
fn slow_network_excuses_a_failed_reclaim_only_with_a_short_ttl() {
    let flushed = script(1).grant(1_000, A).fault((2_000, 2_000), &[0], &[Quarantine]);
    let mut lost = flushed.end(3_000, A, true);
    let slow = |script: &Script| script.clone().fault((1_500, 4_000), &[0], &[Latency]);
    slow(&lost).violates(&[Rule::HolderSurvives]);
    lost.0.plan.ttl /= 5;
    lost = lost.at(1_000, 1, Event::Renewed { hold: A, until: 3_000_000 });
    lost.violates(&[Rule::HolderSurvives]);
    slow(&lost).violates(&[]);
    lost.fault((1_100, 1_200), &[0], &[Latency]).violates(&[Rule::HolderSurvives]);
}

#[test]
fn slow_network_does_not_excuse_an_unready_client() {
    let unready = (2..20).fold(script(1), |script, second| {
        script.at(second * 1_000, 1, Event::Ready(false)).probe(second * 1_000, 1, true)
    });
    unready.fault((1_000, 30_000), &[0], &[Latency, LateReplies]).violates(&[Rule::Readiness]);
}

#[test]
fn client_stays_ready_only_while_a_quorum_replies_late() {
    const FAULT: (u64, u64) = (1_000, 30_000);
    let ready = script(3).failing(2..20, true);
    let late = ready.clone().fault(FAULT, &[0, 1], &[Stall, LateReplies]);
    late.violates(&[]);
    late.clone().fault(FAULT, &[2], &[Stall]).violates(&[]);
    late.fault(FAULT, &[1, 2], &[Stall]).violates(&[Rule::Readiness]);
    ready.clone().fault(FAULT, &[0, 1], &[Latency]).violates(&[Rule::Readiness]);

    let both = [Rule::FreeLockIsGranted, Rule::Readiness];
    ready.clone().fault(FAULT, &[0], &[Stall, LateReplies]).violates(&both);
    ready.fault_of(2, FAULT, &[0, 1], &[Stall, LateReplies]).violates(&both);
}

#[test]
fn readiness_gets_bounded_time_if_quick_failures_turn_into_timeouts() {
    let time_out = |script: Script, ms: u64| {
        let (call, outcome) = (Call::Acquire(Recipe::Probe), Outcome::Unavailable(String::new()));
        let returned = Event::Returned { call, since: (ms - 3_000) * 1_000, outcome };
        script.at(ms, 1, Event::Ready(true)).at(ms, 1, returned)
    };
    let quick = script(1).fault((1_000, 40_000), &[0], &[Stall]).failing(2..8, true);
    let slow = [11_000, 15_000].into_iter().fold(quick, time_out);
    slow.clone().violates(&[]);
    time_out(slow, 19_000).violates(&[Rule::Readiness]);
}

#[test]
fn no_outage_excuses_skipped_work() {
    let outage = script(1).fault((1_000, 3_000), &[0], &[Stall, Quarantine, Reordering]);
    let ended = |outcome| outage.clone().returned(2_000, 1, Call::TryRunAlone, outcome);
    ended(Outcome::Contended).violates(&[Rule::WorkIsNotSkipped]);
    ended(Outcome::Unavailable(String::new())).violates(&[]);
}

#[test]
fn only_the_latest_holder_can_have_detached_a_lock() {
    let found = Event::FoundDetached { lock: "x".to_owned(), since: 3_000_000 };
    let history = script(1).grant(1_000, A).end(2_000, A, false).at(3_001, 2, found);
    history.clone().fault((500, 600), &[0], &[Quarantine]).violates(&[Rule::TicketStaysEnded]);
    history.at(2_000, 1, Event::Detaching { hold: A }).violates(&[]);
}

#[test]
fn releases_do_not_accumulate_for_a_dead_node() {
    let backlog = |releases| Event::Backlog { node: 0, releases };
    let history = script(3).at(100_000, 1, backlog(20));
    history.clone().at(140_000, 1, backlog(24)).violates(&[]);
    history.at(140_000, 1, backlog(25)).violates(&[Rule::Cleanup]);
}
