//! The first admission beside the marker of another list.

use super::*;

const HOUR: Duration = Duration::from_hours(1);

/// Three empty nodes, of which the first has been admitted to a fleet of these `members`.
fn beside(members: &str, change: impl FnOnce(&mut Marker)) -> Case {
    let mut case = Case::fresh(3);
    let mut marker = Marker { members: members.to_owned(), ..case.marker(0) };
    change(&mut marker);
    case.mark(0, MS(0), &marker);
    case
}

/// Whether the empty nodes are still refused this long after the first one has lost its data.
fn is_refused_after(case: &mut Case, duration: Duration) -> bool {
    case.see(0, info(0), HOUR);
    case.see(1, info(1), HOUR + duration);
    matches!(case.verdict(1, HOUR + duration), Verdict::Refused(_))
}

#[test]
fn marker_of_another_list_refuses_all_nodes_even_while_its_server_is_down() {
    let mut case = beside("n0", |_| ());
    case.view.mark_unreachable(0);
    case.see(1, info(1), HOUR);

    let refused = Verdict::Refused(Refusal::HadOtherList(NodeName::new("n0")));
    assert_eq!([1, 2].map(|index| case.verdict(index, HOUR)), [refused.clone(), refused]);
}

#[test]
fn refusal_outlasts_the_marker_by_its_ttl() {
    for (ttl_ms, wait) in [(1_000, WAIT), (60_000, MS(60_602))] {
        let mut case = beside("n0", |marker| marker.longest_ttl_ms = ttl_ms);
        assert!(is_refused_after(&mut case, wait.saturating_sub(MS(1))));
        assert!(!is_refused_after(&mut case, wait));
    }
}

#[test]
fn only_an_admitted_list_with_its_own_quorum_is_refused_for_good() {
    assert!(is_refused_after(&mut beside("n0,x,y", |_| ()), HOUR));

    assert!(!is_refused_after(&mut beside("n0,n1,x", |_| ()), HOUR));
    assert!(!is_refused_after(&mut beside("x,y,z", |_| ()), HOUR));
    assert!(!is_refused_after(&mut beside("n0,x,y", |marker| marker.floor = 0), HOUR));
}

#[test]
fn admission_by_a_reset_ends_the_refusal() {
    let mut case = beside("n0,x,y", |_| ());
    case.mark(1, MS(0), &case.marker(1));
    assert_eq!(case.verdict(1, MS(0)), Verdict::Vote);
}
