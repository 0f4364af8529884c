//! Nodes that a fleet reset has taken from the client's fleet.

use super::*;
use crate::backend::redis::protocol::marker::reset_record::{RETIRED_FOR, SUSPENDED_WITH};

fn after_reset(case: &Case, members: &str, reset: u64) -> Marker {
    let marker = Marker { members: members.to_owned(), ..case.marker(0) };
    Marker::parse(&format!("{marker}\nresets: {reset}")).unwrap()
}

#[test]
fn removed_node_is_refused_until_a_reset_returns_it() {
    for (members, refusal) in [
        (format!("{RETIRED_FOR}b"), Refusal::Retired(Some("b".to_owned()))),
        (format!("{SUSPENDED_WITH}b,n0"), Refusal::Suspended("b,n0".to_owned())),
        ("b,c,n0".to_owned(), Refusal::OtherMembers("b,c,n0".to_owned())),
    ] {
        let mut case = Case::voting(1);
        case.mark(0, MS(0), &after_reset(&case, &members, 5));
        case.is_refused(refusal.clone());
        // The server restarts empty, another client bootstraps it, and a backup is restored.
        for marker in [None, Some(case.marker(0)), Some(after_reset(&case, "n0", 4))] {
            case.change(0, MS(0), |info| info.marker = marker.map(|marker| marker.to_string()));
            case.is_refused(refusal.clone());
        }
        case.mark(0, MS(0), &after_reset(&case, "n0", 5));
        assert_eq!(case.verdict(0, MS(0)), Verdict::Vote);
    }
}

#[test]
fn node_retired_without_successors_stays_refused() {
    let mut case = Case::voting(1);
    let members = "none, retired by a fleet reset".to_owned();
    case.mark(0, MS(0), &Marker { members, ..case.marker(0) });
    case.see(0, info(0), MS(0));
    case.is_refused(Refusal::Retired(None));
}

#[test]
fn unrelated_server_at_an_address_is_not_a_removal() {
    let mut case = Case::voting(3);
    case.mark(0, MS(0), &after_reset(&case, "x,y,z", 5));
    case.is_refused(Refusal::OtherMembers("x,y,z".to_owned()));
    case.mark(0, MS(0), &case.marker(0));
    assert_eq!(case.verdict(0, MS(0)), Verdict::Vote);
}
