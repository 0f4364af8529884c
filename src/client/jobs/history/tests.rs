use super::{Decision::*, *};
use crate::types::record::Record;

fn stored(value: &str) -> History {
    History::parse(Some(Record::parse(value, Duration::MAX)))
}

fn deployment(text: &str, since: u64) -> Deployment {
    Deployment { text: text.to_owned(), since, next: since + 100 }
}

#[test]
fn occurrence_starts_within_its_window_and_retries_until_the_next() {
    let schedule = Schedule::every(Duration::from_secs(100)).catch_up(Duration::from_secs(10));
    let occurrence = schedule.current(299_999);
    assert_eq!(occurrence, Occurrence { at: 200_000, next: 300_000 });
    for (value, earliest, now, expected) in [
        ("a - 0", 0, 200_000, Start),
        ("a - 0", 200_001, 200_001, Ignore),
        ("a 0 1", 0, 210_000, Start),
        ("a 0 1", 0, 210_001, Skip),
        ("a 200000 0", 0, 210_001, Ignore),
        ("a 200000 47", 0, 299_999, Start),
        ("a 200000 48", 0, 299_999, GiveUp),
        ("a 200000 1", 0, 300_000, Ignore),
        ("a 300000 1", 0, 206_000, Ignore),
        ("a 205000 1", 0, 206_000, Ignore),
        ("a 18446744073709551615 1", 0, 200_000, Start),
        ("a 200000 1 1 success=200000+250000", 0, 250_000, Ignore),
        ("a 200000 1 1 success=200000+250000", 0, 249_999, Start),
        ("a 900000 1 1 success=900000+0", 0, 200_000, Start),
    ] {
        let decision = stored(value).decide(&schedule, occurrence, earliest, now);
        assert_eq!(decision, expected, "{value} at {now}");
    }
    assert_eq!(stored("a 0 1").missed(&schedule, 0, 300_000), 2);
    assert_eq!(stored("a 0 1").missed(&schedule, 150_000, 300_000), 1);
}

#[test]
fn running_schedules_leave_each_other_alone() {
    let mut history = History::default();
    history.register(deployment("old", 10), true);
    history.register(deployment("new", 20), true);
    let before = history.clone();
    history.register(deployment("old", 10), false);
    history.register(deployment("new", 20), false);
    assert_eq!(history, before);
    history.start("old", 30);
    history.register(deployment("new", 20), false);
    assert_eq!(history.deployment(30).unwrap().text, "new");
    assert_eq!(history.register(deployment("new", 40), true), 20);
}

#[test]
fn replaced_schedule_is_new_again() {
    for (runs, returns) in [("new", "old"), ("old", "new")] {
        let mut history = History::default();
        history.register(deployment("old", 10), true);
        history.register(deployment("new", 20), true);
        history.start(runs, 30);
        assert_eq!(history.register(deployment(returns, 35), true), 35);
    }
}

#[test]
fn next_run_follows_a_corrected_clock() {
    let mut history = History::default();
    history.register(deployment("own", 9_000_000), true);
    history.register(deployment("own", 10), false);
    assert_eq!(history.deployment(10), Some(&deployment("own", 10)));
}

#[test]
fn legacy_record_limits_no_schedule_until_the_next_start() {
    let mut history = stored("a 100 1");
    assert_eq!(history.register(deployment("first", 150), true), 0);
    let mut history = History::parse(Some(history.revise()));
    assert_eq!(history.register(deployment("second", 160), true), 0);
    history.start("second", 200);
    assert_eq!(history.register(deployment("third", 250), true), 250);
}

#[test]
fn record_is_bounded_and_keeps_any_text() {
    let mut history = History::default();
    for index in 0..100 {
        history.register(deployment(&format!("CRON_TZ=UTC {index} * * * *"), index), true);
    }
    history.skip(7);
    history.begin_run("pöd&run=1", 7);
    history.end_run(None, Duration::from_micros(1_500), Some(&"a b&c=\n\0é".repeat(1_000)));
    let value = history.revise().encode("writer");
    assert_eq!(stored(&value), history);
    assert!(value.starts_with("writer 7 0 1 ") && value.len() < 1_500, "{value}");
}

#[test]
fn last_attempt_is_not_expected_during_a_backoff() {
    let mut history = History::default();
    history.start("own", 600);
    history.expect_last_attempt(690);
    assert_eq!(history.pending_last_attempt(0, 686), Some(690));

    history.retry = Some(Retry { due: 705, needs_standby: true });
    assert_eq!(history.pending_last_attempt(0, 686), Some(705));
}
