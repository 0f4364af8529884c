//! The token floor of an admitted node.

use super::*;

#[test]
fn floor_covers_issued_tokens_after_data_loss() {
    let floor = |change: &dyn Fn(&mut Case)| {
        let mut case = Case::voting(3);
        case.change(0, MS(0), |info| info.marker = None);
        let waiting = case.write(0, MS(0));
        assert_eq!(waiting.floor, 0);
        for index in [1, 2] {
            case.change(index, WAIT, |_| ());
        }
        change(&mut case);
        case.written(0, WAIT).floor
    };
    let max = |index, max: u64| {
        move |case: &mut Case| case.change(index, WAIT, |info| info.max = Some(max))
    };
    let above = TODAYS_FLOOR + 77;
    assert_eq!(floor(&|_| ()), TODAYS_FLOOR);
    assert_eq!(floor(&max(1, above)), above, "a clock is behind");
    assert_eq!(floor(&max(0, above)), above, "the node's own max");
    assert_eq!(
        floor(&|case| case.change(0, MS(0), |f| f.unix_ms = Some(TODAY_MS + 9))),
        TODAYS_FLOOR
    );
    let earlier = floor(&|case| {
        case.change(0, MS(0), |info| info.unix_ms = Some(1_700_000_000_000));
    });
    assert_eq!(earlier, TODAYS_FLOOR, "the other nodes' floors apply");
    let ahead = |case: &mut Case| {
        (case.view.nodes[1], case.view.nodes[2]) = (None, None);
        case.change(0, MS(0), |info| info.unix_ms = Some(TODAY_MS + 9));
    };
    assert_eq!(floor(&ahead), TODAYS_FLOOR, "the earlier of two clocks");
    // Nodes that were not read after the quarantine may have issued more tokens.
    for (lead, margin) in [(1, 1 << 17), (1 << 19, 1 << 17), (1 << 20, UNOBSERVED_TOKENS)] {
        let unobserved = |case: &mut Case| {
            max(1, TODAYS_FLOOR + lead)(case);
            case.view.nodes[2] = None;
        };
        assert_eq!(floor(&unobserved), TODAYS_FLOOR + lead + margin);
    }
}

#[test]
fn floor_of_a_node_that_was_admitted_during_its_inspection_counts() {
    let mut case = Case::voting(3);
    case.change(0, MS(0), |info| info.marker = None);
    case.write(0, MS(0));
    let admitted = Marker { floor: TODAYS_FLOOR + 77, ..case.marker(1) };
    case.mark(1, WAIT, &admitted);
    case.change(2, WAIT, |_| ());
    assert_eq!(case.written(0, WAIT).floor, admitted.floor);
}

#[test]
fn v1_floor_is_upgraded_in_place() {
    let mut case = Case::voting(3);
    let released = Marker { floor: 7, ..case.marker(0) };
    case.mark(0, MS(0), &released);
    let written = case.written(0, MS(0));
    assert!(written.floor >= TODAYS_FLOOR && written.id != released.id);
    assert_eq!(Marker { floor: 7, id: released.id.clone(), ..written }, released);
}
