//! The stored format of markers.

mod released;
mod scripts;

use std::time::Duration;

use super::*;
use crate::types::FencingToken;

const ID: &str = "0123456789abcdef0123456789abcdef";

#[test]
fn marker_round_trips() {
    let released = format!(
        "{ID}\nstate: admitted\nrun_id: 7f3\nnode: 10.0.0.1:6379\n\
         members: 10.0.0.1:6379,10.0.0.2:6379\nmax_ttl_ms: 60000\nfloor: 7"
    );
    let marker = Marker::parse(&released).unwrap();
    assert_eq!(marker.longest_ttl_ms, 60_000);

    let own =
        format!("{released}\nlongest_ttl_ms: 10000\nevicted_keys: 7\nreplid2: 0a1b\nfailover: 3");
    let later =
        format!("{own}\nof a later version: x\n\nlongest_ttl_ms: no number\ncause: {ID} new");
    for text in [own, later] {
        let marker = Marker::parse(&text).unwrap();
        assert_eq!(marker.longest_ttl_ms, 10_000);
        let failover_epoch = FailoverEpoch { failover: 3, replid2: "0a1b".to_owned() };
        assert_eq!((marker.evicted, &marker.failover_epoch), (Some(7), &Some(failover_epoch)));
        assert_eq!(marker.to_string(), text);
        let waiting = Marker { state: MarkState::Waiting, ..marker };
        assert_eq!(Marker::parse(&waiting.to_string()), Some(waiting));
    }
}

#[test]
fn marker_id_matches_only_an_admitted_marker() {
    let text = |state| {
        format!("{ID}\nstate: {state}\nrun_id: r\nnode: n\nmembers: n\nmax_ttl_ms: 5\nfloor: 0")
    };
    let keys = FleetKeys::with_prefix("q:");
    for state in ["admitted", "waiting"] {
        let mark = Marker::parse(&text(state)).unwrap().to_expected(&keys).mark;
        assert_eq!(mark.len(), 48, "the scripts compare 48 characters");
        assert_eq!(text(state).starts_with(&mark), state == "admitted");
    }
}

#[test]
fn malformed_markers_do_not_parse() {
    let head = format!("{ID}\nstate: admitted\nrun_id: r\nnode: n\nmembers: n\nmax_ttl_ms: ");
    let [no_floor, no_number] = ["5", "5\nfloor: x"].map(|end| format!("{head}{end}"));
    let no_ttl = format!("{head}x\nfloor: 0");
    let too_high = format!("{head}5\nfloor: {}", FencingToken::MAX.get() + 1);
    for text in ["", ID, "x\nstate: waiting", &head, &no_ttl, &no_floor, &no_number, &too_high] {
        assert_eq!(Marker::parse(text), None, "{text}");
    }
    assert!(Marker::parse(&format!("{head}5\nfloor: 0")).is_some());
}

#[test]
fn quarantine_record_is_bound_to_marker_and_process() {
    let ms = Duration::from_millis;
    let kept = waited::text(ID, "7f3", ms(9_999) + Duration::from_micros(999));
    assert_eq!(waited::read(&kept, ID, "7f3"), ms(9_999));
    for (id, run_id) in [("0", "7f3"), (ID, "7f4")] {
        assert_eq!(waited::read(&kept, id, run_id), Duration::ZERO);
    }
    for text in ["", ID, &*format!("{ID} 7f3"), &*format!("{ID} 7f3 -1")] {
        assert_eq!(waited::read(text, ID, "7f3"), Duration::ZERO, "{text}");
    }
}

#[test]
fn date_is_bound_to_the_id_and_ends_with_the_quarantine() {
    let plain = Marker { id: ID.to_owned(), ..Marker::blank() };
    let marker = plain.clone().with_since_ms(7);
    assert_eq!(marker.to_string(), format!("{plain}\nsince_ms: {ID} 7"));
    assert_eq!(marker.since_ms(), Some(7));

    let copy = Marker { id: "e".repeat(32), ..marker.clone() };
    assert_eq!(copy.since_ms(), None);
    assert_eq!(marker.without_quarantine_lines(), plain);
}
