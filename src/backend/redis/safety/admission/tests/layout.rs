//! Admission of the shards of a Cluster.

use std::assert_matches;

use super::*;
use crate::{
    backend::redis::{protocol::Operation, safety::Gate},
    types::{Key, LayoutError, OwnerId},
};

impl Fleet {
    pub(crate) fn of_shard(index: usize, count: usize) -> Self {
        let shard = Shard { index, count };
        Self { members: shard.members(), shard: Some(shard), ..Case::fresh(1).fleet }
    }
}

fn empty_shard(index: usize, count: usize) -> Case {
    Case { fleet: Fleet::of_shard(index, count), ..Case::fresh(1) }
}

fn voting_shard(index: usize) -> Case {
    let mut case = empty_shard(index, 3);
    case.mark(0, MS(0), &case.marker(0));
    case
}

fn next_layout(case: &Case) -> Layout {
    case.fleet.next_layout(&case.view)
}

#[test]
fn shard_is_marked_only_after_shard_0_has_shown_the_count() {
    let mut case = empty_shard(1, 3);
    case.fleet.is_new = true;
    assert_eq!(case.verdict(0, MS(60_000)), Verdict::Unknown);
    case.view.layout = Layout::Unavailable;
    assert_eq!(case.verdict(0, MS(60_000)), Verdict::AwaitQuorum);
    case.view.layout = Layout::Confirmed;
    assert_eq!(case.written(0, MS(0)).members, "shard 1, with shards=3");

    assert_eq!(next_layout(&empty_shard(0, 3)), Layout::Pending);
    assert_eq!(next_layout(&voting_shard(1)), Layout::Pending);
    assert_eq!(next_layout(&voting_shard(0)), Layout::Confirmed);
}

#[test]
fn marked_shard_gives_shard_0_a_second_to_show_another_layout() {
    let case = voting_shard(1);
    assert_eq!(case.verdict(0, MS(999)), Verdict::Unknown);
    assert_eq!(case.verdict(0, MS(1_000)), Verdict::Vote);
}

#[test]
fn marked_shard_votes_while_shard_0_is_down() {
    let mut home = voting_shard(0);
    home.away(0);
    let mut case = voting_shard(1);
    case.view.layout = next_layout(&home);
    assert_eq!((case.view.layout, case.verdict(0, MS(0))), (Layout::Unavailable, Verdict::Vote));
}

#[test]
fn marker_of_another_layout_is_refused_even_by_a_new_fleet() {
    let client = |count: Option<usize>| count.map_or(Case::fresh(1), |count| empty_shard(0, count));
    for (stored, configured) in [(None, Some(1)), (Some(1), None), (Some(3), Some(4))] {
        let mut case = client(configured);
        case.fleet.is_new = true;
        case.mark(0, MS(0), &client(stored).marker(0));
        let refusal = Refusal::OtherLayout(LayoutError { stored, configured });
        assert_eq!(case.verdict(0, MS(0)), Verdict::Refused(refusal));
    }
}

#[test]
fn conflict_on_any_shard_refuses_all_of_them_permanently() {
    let mut other = voting_shard(2);
    other.mark(0, MS(0), &empty_shard(2, 4).marker(0));

    let mut home = voting_shard(0);
    home.view.layout = next_layout(&other);
    home.view.layout = next_layout(&home);
    assert_matches!(home.verdict(0, MS(0)), Verdict::Refused(Refusal::OtherLayout(_)));
}

#[test]
fn quarantine_of_a_shard_lasts_110_ms_longer() {
    let mut case = voting_shard(0);
    case.fleet.drift = ClockDrift::new(0, MS(0));
    case.change(0, MS(0), |info| info.run_id = "restarted".to_owned());
    let waiting = case.written(0, MS(0));
    case.mark(0, MS(0), &waiting);
    assert_eq!(case.verdict(0, MS(0)), Verdict::Wait { until: case.start.plus(MS(TTL_MS + 110)) });
}

#[test]
fn only_a_shard_reuses_a_round_and_only_one_after_its_verdict() {
    let may_reuse = |mut case: Case, age_ms| {
        let at = case.at(MS(0));
        let mut gate = Gate::new(0);
        gate.update(case.fleet.evaluate(0, &mut case.view, &at).1);
        let extend =
            Operation::Extend { key: Key::new("k"), owner: OwnerId::of_bits(1), ttl_ms: 1 };
        gate.may_reuse(&extend, || Some((at.now.plus(MS(50)), MS(age_ms))))
    };
    assert_eq!([49, 51].map(|age_ms| may_reuse(voting_shard(0), age_ms)), [true, false]);
    assert!(!may_reuse(Case::voting(1), 49));
}
