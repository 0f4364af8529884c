//! The dates of quarantines.

use std::assert_matches;

use super::*;

const RUN_ID: &str = "3e42ee32286952a72dd69a625f8ecb401fd47ed3";

/// Returns a client that has just found node 0 in a quarantine with this date.
fn quarantined(run_id: &str, since_ms: Option<u64>) -> Case {
    let mut case = Case::voting(3);
    case.change(0, MS(0), |info| info.run_id = run_id.to_owned());
    let mut marker = case.written(0, MS(0));
    if let Some(since_ms) = since_ms {
        marker = marker.with_since_ms(since_ms);
    }
    case.mark(0, MS(0), &marker);
    case
}

fn progress(case: &Case, after: Duration) -> Option<Progress> {
    case.view.reachable(0).unwrap().progress(case.start.plus(after), case.fleet.drift)
}

fn date(case: &Case, after: Duration) -> Option<u64> {
    let Progress::Date(marker) = progress(case, after)? else { panic!("not a date") };
    marker.since_ms()
}

#[test]
fn date_is_an_upper_bound_on_the_clock_of_the_node() {
    let case = quarantined(RUN_ID, None);
    assert_eq!(date(&case, MS(0)), Some(TODAY_MS + 2));
    assert_eq!(date(&case, MS(60_000)), Some(TODAY_MS + 60_602));
}

#[test]
fn only_a_later_date_is_replaced() {
    assert_eq!(date(&quarantined(RUN_ID, Some(TODAY_MS + 2)), MS(0)), None);
    let ahead = quarantined(RUN_ID, Some(TODAY_MS + 60_000));
    assert_eq!(date(&ahead, MS(0)), Some(TODAY_MS + 2));
    ahead.waits(0, WAIT);
}

#[test]
fn date_is_only_credited_at_the_first_observation() {
    let mut case = quarantined(RUN_ID, Some(TODAY_MS - 4_000));
    case.waits(0, MS(6_102));
    case.change(0, MS(1_000), |info| info.unix_ms = Some(TODAY_MS + 60_000));
    case.waits(0, MS(6_102));
}

#[test]
fn server_without_a_run_id_or_a_time_stores_the_waited_time() {
    let anonymous = quarantined("0", Some(TODAY_MS - 4_000));
    let mut timeless = quarantined(RUN_ID, None);
    timeless.change(0, MS(0), |info| info.unix_ms = None);
    for case in [anonymous, timeless] {
        case.waits(0, WAIT);
        assert_eq!(progress(&case, MS(99)), None);
        let stored = progress(&case, MS(100));
        assert_matches!(stored, Some(Progress::Waited(text)) if text.ends_with(" 100"));
    }
}

#[test]
fn elapsed_quarantine_watches_the_other_nodes_for_a_longer_ttl() {
    let mut case = quarantined(RUN_ID, Some(TODAY_MS - 11_000));
    case.view.nodes[2] = None;
    case.waits(0, WATCHES_OTHERS_FOR);

    let longer = Marker { longest_ttl_ms: 30_000, ..case.marker(2) };
    case.see(2, Inspection { marker: Some(longer.to_string()), ..info(2) }, MS(10));
    let raised = case.written(0, MS(10));
    assert_eq!((raised.state, raised.max_ttl_ms), (MarkState::Waiting, 30_000));
}

#[test]
fn new_marker_inherits_no_waited_record() {
    let mut case = quarantined("constant", None);
    case.change(0, MS(0), |info| info.waited = MS(9_000));
    let observed = case.view.reachable(0).unwrap();
    let marker = observed.marker.clone().unwrap();

    assert_eq!(observed.info_with(&marker).waited, MS(9_000));
    assert_eq!(observed.info_with(&Marker { id: "e".repeat(32), ..marker }).waited, MS(0));
}
