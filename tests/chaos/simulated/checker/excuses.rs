//! Pairs of histories on both sides of an excuse's limit.

use quorumlock::conformance::chaos::{
    Call, Effect::*, Event, Fault, Mode, Outcome, Rule, Summary, is_starved,
};

use super::{A, B, C, Script, script};

/// Grants a lock at 1 s, and renews it every 3 s until `last_ms`.
fn renewed_until(nodes: usize, last_ms: u64) -> Script {
    let mut held = script(nodes).grant(1_000, A);
    for ms in (4_000..=last_ms).step_by(3_000) {
        held = held.at(ms, 1, Event::Renewed { hold: A, until: (ms + 9_900) * 1_000 });
    }
    held
}

#[test]
fn released_client_has_no_excuse() {
    let mixed = script(1).at(0, 3, Event::Started { is_released: true });
    mixed.clone().grant(1_000, A).grant(2_000, (3, 0)).violates(&[Rule::Exclusion]);
    mixed.clone().grant(1_000, (3, 0)).end(2_000, (3, 0), true).violates(&[Rule::HolderSurvives]);

    let skipped = mixed.returned(2_000, 3, Call::TryRunAlone, Outcome::Contended);
    skipped.violates(&[Rule::WorkIsNotSkipped]);
    skipped.fault((1_000, 1_500), &[0], &[Stall]).violates(&[Rule::WorkIsNotSkipped]);
}

#[test]
fn revocation_excuses_the_loss_of_its_lock_but_no_overlap() {
    let revoked = |ms, lock: &str| {
        script(1).grant(1_000, A).at(ms, 2, Event::Revoking { lock: lock.to_owned(), reader: None })
    };
    revoked(2_000, "x").end(4_000, A, true).violates(&[]);
    revoked(2_000, "x").grant(3_000, B).violates(&[Rule::Exclusion]);
    revoked(2_000, "other").end(4_000, A, true).violates(&[Rule::HolderSurvives]);
    revoked(500, "x").end(4_000, A, true).violates(&[Rule::HolderSurvives]);
}

#[test]
fn restart_of_one_node_excuses_a_loss_only_on_a_bare_quorum() {
    let restart = [Stall, Quarantine, LostLocks];
    let lost = renewed_until(5, 7_000).fault((7_500, 7_900), &[0], &restart).end(8_000, A, true);
    lost.violates(&[Rule::HolderSurvives]);
    lost.fault((500, 600), &[1, 2], &[Quarantine]).violates(&[]);
}

#[test]
fn vote_of_a_killed_rival_can_leave_a_bare_quorum() {
    let lost =
        script(3).grant(1_000, A).fault((2_000, 20_000), &[0], &[Stall]).end(10_900, A, true);
    lost.violates(&[Rule::HolderSurvives]);

    let name = "client kill".to_owned();
    let fault = Fault { name, effects: vec![Killed], nodes: vec![], client: Some(2), lock: None };
    lost.at(500, 0, Event::FaultBegan { id: (0, 99), fault }).violates(&[]);
}

#[test]
fn stalled_rival_leaves_votes_only_on_its_stalled_nodes() {
    let restart = [Stall, Quarantine, LostLocks];
    let lost = renewed_until(5, 7_000).fault((7_500, 7_900), &[0], &restart).end(8_000, A, true);
    lost.clone().fault_of(2, (500, 900), &[0], &[Stall]).violates(&[Rule::HolderSurvives]);
    lost.fault_of(2, (500, 900), &[1, 2], &[Stall]).violates(&[]);
}

#[test]
fn latency_of_another_client_prolongs_no_stall() {
    let lost = script(1).grant(1_000, A).fault((3_000, 5_400), &[0], &[Stall]).end(10_900, A, true);
    lost.clone().fault_of(2, (9_000, 9_100), &[0], &[Latency]).violates(&[Rule::HolderSurvives]);
    lost.fault_of(1, (9_000, 9_100), &[0], &[Latency]).violates(&[]);
}

#[test]
fn stall_of_another_client_delays_no_forced_release() {
    let freed = renewed_until(1, 16_000).fault((3_000, 3_010), &[], &[ForcedRelease]);
    let overlap = freed.grant(18_000, B);
    overlap.clone().fault_of(3, (2_500, 19_000), &[0], &[Stall]).violates(&[Rule::Exclusion]);
    overlap.fault((2_500, 19_000), &[0], &[Stall]).violates(&[]);
}

#[test]
fn harmless_fault_prolongs_no_quarantine() {
    let refused = script(1).fault((1_000, 2_000), &[0], &[Stall, Quarantine]).failing(2..30, false);
    refused.clone().fault((17_000, 17_000), &[0], &[]).violates(&[Rule::FreeLockIsGranted]);
    refused.fault((17_000, 17_000), &[0], &[Stall]).violates(&[]);
}

#[test]
fn ticket_is_excused_only_by_faults_that_reach_it() {
    let detached = Event::Detached { hold: A, ticket: String::new(), until: 40_000_000 };
    let ticket = renewed_until(1, 19_000).end(20_000, A, false).at(20_001, 1, detached);

    let gone = ticket.clone().resume(21_000, None);
    gone.clone().fault((1_500, 1_600), &[0], &[Quarantine]).violates(&[Rule::TicketSurvives]);
    gone.fault((20_500, 20_600), &[0], &[Quarantine]).violates(&[]);

    let twice = ticket.resume(21_000, Some(B)).resume(30_000, Some(C));
    let period = (25_000, 25_100);
    twice.clone().fault_of(3, period, &[0], &[RevivedTickets]).violates(&[Rule::TicketResumesOnce]);
    twice.fault_of(1, period, &[0], &[RevivedTickets]).violates(&[]);
}

#[test]
fn confirmed_record_survives_the_restart_of_a_minority() {
    let recorded = script(3).job(1_000, A, "x").at(1_002, 1, Event::JobRecorded { hold: A });
    let twice = recorded.fault((500, 1_500), &[0, 1, 2], &[Latency]).job(90_000, B, "x");
    let restart = [Stall, Quarantine, LostRecords];
    twice.clone().fault((20_000, 20_100), &[0], &restart).violates(&[Rule::JobRunsOnce]);
    twice.fault((20_000, 20_100), &[0, 1], &restart).violates(&[]);
}

#[test]
fn rolling_restart_excuses_no_repeated_job() {
    let mut twice = script(3).job(1_000, A, "x").job(90_000, B, "x");
    for (node, ms) in [(0, 10_000), (1, 40_000), (2, 70_000)] {
        twice = twice.fault((ms, ms + 500), &[node], &[Stall, Quarantine, LostRecords]);
    }
    twice.violates(&[Rule::JobRunsOnce]);
}

#[test]
fn separate_resets_are_no_long_stall() {
    let expired = script(1).grant(1_000, A).end(10_900, A, true);
    let resets = expired.clone().fault((2_000, 2_001), &[0], &[Stall]);
    resets.fault((9_500, 9_501), &[0], &[Stall]).violates(&[Rule::HolderSurvives]);
    expired.fault((2_000, 9_501), &[0], &[Stall]).violates(&[]);
}

#[test]
fn stall_excuses_no_loss_before_the_validity_ends() {
    let stalled = script(1).grant(1_000, A).fault((1_500, 7_500), &[0], &[Stall]);
    stalled.end(8_000, A, true).violates(&[Rule::HolderSurvives]);
}

#[test]
fn renewal_ends_the_excuse_of_a_broken_assumption() {
    let held = renewed_until(1, 34_000);
    let cases = [
        (held.clone().grant(36_000, B), Rule::Exclusion),
        (held.end(36_000, A, true), Rule::HolderSurvives),
    ];
    for (history, rule) in cases {
        for effect in [ClockJump, UndetectedLoss, PausedLeader, ForcedRelease] {
            history.clone().fault((30_000, 30_001), &[0], &[effect]).violates(&[rule]);
            history.clone().fault((35_000, 35_001), &[0], &[effect]).violates(&[]);
        }
    }
}

#[test]
fn stale_token_needs_a_loss_since_the_previous_token() {
    let first = script(1).grant_as(50_000, A, "x", Mode::Exclusive, Some(5));
    let stale = first.grant_as(62_000, B, "x", Mode::Exclusive, Some(5));
    for effect in [ClockJump, ClockSetBack, UndetectedLoss] {
        let effects = [Quarantine, LostRecords, effect];
        stale.clone().fault((1_000, 2_000), &[0], &effects).violates(&[Rule::IncreasingTokens]);
        stale.clone().fault((51_000, 51_001), &[0], &effects).violates(&[]);
    }
}

#[test]
fn freed_lock_does_not_excuse_the_repeat_of_a_recorded_job() {
    let recorded = script(1).job(1_000, A, "x").at(1_002, 1, Event::JobRecorded { hold: A });
    let freed = recorded.fault((5_000, 5_001), &[], &[ForcedRelease]);
    freed.job(9_000, B, "x").violates(&[Rule::JobRunsOnce]);
}

#[test]
fn stalls_without_a_fault_make_a_schedule_inconclusive() {
    let stall = || Event::Stalled { since: 1_000_000 };
    let one = script(1).at(6_000, 1, stall()).at(6_000, 1, stall()).at(10_000, 0, Event::Healed);
    assert!(!is_starved(&one.0));

    let two = one.at(6_000, 2, stall());
    assert!(is_starved(&two.0));

    let name = "client pause".to_owned();
    let fault = Fault { name, effects: vec![Stall], nodes: vec![0], client: Some(2), lock: None };
    assert!(!is_starved(&two.at(1_000, 0, Event::FaultBegan { id: (0, 0), fault }).0));
}

#[test]
fn summary_counts_rivals_kills_and_the_recovery() {
    let lock = "x".to_owned();
    let mode = Mode::Exclusive;
    let waited = Event::Granted { hold: B, lock, mode, token: None, since: 0, until: 3_000_000 };
    let history = (script(1).grant(1_000, A).end(2_000, A, false).at(2_000, 2, waited))
        .grant(4_000, C)
        .fault((5_000, 5_000), &[], &[Killed])
        .at(6_000, 0, Event::Healed)
        .probe(7_000, 1, true)
        .probe(8_000, 2, true)
        .probe(9_000, 1, true);

    let summary = Summary::new(&history.0, &[]);
    assert_eq!((summary.contended_grants, summary.kills), (1, 1));
    assert_eq!(summary.longest_recovery, 2_000_000);
}

#[test]
fn second_holder_is_excused_if_its_rival_reclaims_the_lock() {
    let renewed = |script: Script, ms: u64| {
        script.at(ms, 1, Event::Renewed { hold: A, until: (ms + 9_900) * 1_000 })
    };
    let flush = |script: Script| script.fault((5_000, 5_000), &[0], &[Quarantine]);
    let jump = |script: Script| script.fault((2_000, 2_000), &[0], &[ClockJump]);
    let second = || script(1).grant(1_000, A).grant(3_000, B).end(7_000, B, true);

    renewed(flush(jump(second())), 6_000).violates(&[]);
    renewed(jump(second()), 6_000).violates(&[Rule::HolderSurvives]);
    for outside_the_period in [4_000, 8_000] {
        renewed(flush(jump(second())), outside_the_period).violates(&[Rule::HolderSurvives]);
    }
    renewed(flush(second()), 6_000).violates(&[Rule::Exclusion, Rule::HolderSurvives]);
}

#[test]
fn node_that_missed_two_renewals_cannot_replace_a_stalled_one() {
    // The last renewal is at 19 s, so the validity ends at 28.9 s.
    let scene = |down, stalled, lost_ms| {
        let crash = renewed_until(3, 19_000).fault(down, &[2], &[Stall, Quarantine]);
        crash.fault(stalled, &[0], &[Stall]).end(lost_ms, A, true)
    };
    let (down, stalled) = ((15_000, 20_000), (22_000, 60_000));
    scene(down, stalled, 28_900).violates(&[]);

    let missed_one_renewal = scene((17_000, 20_000), stalled, 28_900);
    let was_readmitted = scene((10_000, 15_000), (23_000, 60_000), 28_900);
    let stalled_briefly = scene(down, (25_000, 60_000), 28_900);
    let was_still_valid = scene(down, stalled, 27_500);
    let was_up = renewed_until(3, 19_000).fault(down, &[2], &[Quarantine]);
    let was_up = was_up.fault(stalled, &[0], &[Stall]).end(28_900, A, true);
    for script in [missed_one_renewal, was_readmitted, stalled_briefly, was_still_valid, was_up] {
        script.violates(&[Rule::HolderSurvives]);
    }
}

#[test]
fn only_node_has_missed_no_successful_renewal() {
    let lossy = renewed_until(1, 19_000).fault((12_000, 17_000), &[0], &[Stall]);
    let flushed = lossy.fault((18_000, 18_100), &[0], &[Quarantine]);
    flushed.end(28_900, A, true).violates(&[Rule::HolderSurvives]);
}

#[test]
fn extension_does_not_undo_a_loss() {
    let extended = Event::Renewed { hold: A, until: 13_000_000 };
    let lost = script(1).grant(1_000, A).end(3_000, A, true);
    lost.at(3_100, 1, extended).end(4_000, A, false).violates(&[Rule::HolderSurvives]);
}

#[test]
fn stall_excuses_no_expiry_if_it_left_time_to_renew() {
    let expired = script(1).grant(1_000, A).end(10_900, A, true);
    expired.clone().fault((1_100, 6_100), &[0], &[Stall]).violates(&[Rule::HolderSurvives]);
    expired.fault((4_100, 9_100), &[0], &[Stall]).violates(&[]);
}

/// Grants the lock at 20 s to a client that has waited since 1 s.
fn granted_after_a_wait() -> Script {
    let granted = Event::Granted {
        hold: A,
        lock: "x".to_owned(),
        mode: Mode::Exclusive,
        token: None,
        since: 1_000_000,
        until: 29_900_000,
    };
    script(1).at(20_000, 1, granted)
}

#[test]
fn revocation_during_the_wait_excuses_no_loss() {
    let revoking = || Event::Revoking { lock: "x".to_owned(), reader: None };
    let lost = granted_after_a_wait().end(23_300, A, true);
    lost.clone().at(12_000, 2, revoking()).violates(&[Rule::HolderSurvives]);
    lost.at(21_000, 2, revoking()).violates(&[]);
}

#[test]
fn moved_address_excuses_only_a_holder_that_was_delayed() {
    let moved = renewed_until(1, 34_000).fault((30_000, 50_000), &[0], &[Stall, MovedAddress]);
    let overlap = moved.grant(36_000, B);
    overlap.violates(&[Rule::Exclusion]);
    overlap.clone().fault_of(3, (31_000, 32_000), &[0], &[Stall]).violates(&[Rule::Exclusion]);
    overlap.clone().fault_of(1, (28_000, 29_000), &[0], &[Stall]).violates(&[Rule::Exclusion]);
    overlap.fault_of(1, (31_000, 32_000), &[0], &[Stall]).violates(&[]);
}
