//! Fencing counters and batches.

use std::assert_matches;

use quorumlock::{
    Answer, FencingToken, NodeFailure, OwnerId,
    internal::{FleetKeys, InspectionScope, Key, Operation, Outcome},
};

use super::{
    KEY, LONG, LONGER, MARKER, SOON, World, acquire, assert_lives_for, assert_not_admitted,
    assert_taken_for_at_most, connect, extend, ms, ms_i64, release, send,
};
use crate::admit::{Admitted, marker_with_floor, within};

const FENCE: &str = "test:fence:lock:a";
const MAX: &str = "test:max";

fn acquire_fenced(owner: OwnerId) -> Operation {
    let (ttl_ms, idle_ms) = (ms(LONG), ms(LONGER));
    Operation::Acquire { key: Key::new(KEY), owner, ttl_ms, idle_ms, number: 0, polling: None }
}

fn raise(owner: OwnerId, token: u64) -> Operation {
    let (key, token) = (Key::new(KEY), FencingToken::new(token));
    Operation::Raise { key, owner, idle_ms: ms(LONGER), token }
}

fn refill(owner: OwnerId, token: u64) -> Operation {
    let (key, token) = (Key::new(KEY), FencingToken::new(token));
    Operation::Refill { key, owner, ttl_ms: ms(LONG), idle_ms: ms(LONGER), token }
}

#[expect(clippy::unnecessary_wraps, reason = "compared with node replies")]
fn counted(number: u64) -> Outcome {
    Ok(Answer::Counted(FencingToken::new(number)))
}

/// Returns the resource's counter and the node's high-water mark.
fn numbers(world: &impl World) -> [Option<String>; 2] {
    [FENCE, MAX].map(|key| world.get(key))
}

#[track_caller]
fn assert_numbers(world: &impl World, expected: [Option<u64>; 2]) {
    let parse = |text: String| text.parse().expect("a number");
    assert_eq!(numbers(world).map(|text| text.map(parse)), expected);
}

pub async fn each_fenced_grant_has_a_larger_token(world: &impl World) {
    let link = connect(world).await;
    for number in 1..=3 {
        let owner = OwnerId::random();
        assert_eq!(send(&link, acquire_fenced(owner)).await, counted(number));
        assert_eq!(world.get(KEY), Some(owner.to_string()));
        assert_lives_for(world, LONG);
        assert_numbers(world, [Some(number), Some(number)]);
        let idle = world.pttl(FENCE);
        assert!(idle > ms_i64(LONG) && idle <= ms_i64(LONGER), "{idle}");
        assert_eq!(world.pttl(MAX), -1, "the largest number does not expire");
        assert_taken_for_at_most(&send(&link, acquire_fenced(OwnerId::random())).await, LONG);
        assert_numbers(world, [Some(number), Some(number)]);
        assert_eq!(send(&link, release(owner)).await, Ok(Answer::Done));
    }
}

pub async fn missing_counter_resumes_above_the_high_water_mark(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    world.set(MAX, "40", None);
    assert_eq!(send(&link, acquire_fenced(owner)).await, counted(41));
    world.delete(KEY);
    world.delete(FENCE);
    world.set(MAX, "70", None);
    assert_eq!(send(&link, acquire_fenced(owner)).await, counted(71));
    assert_numbers(world, [Some(71), Some(71)]);

    // A waiter's second request does not take the shortcut.
    world.delete(KEY);
    world.delete(FENCE);
    let key = Key::new(KEY);
    let retry = Operation::Acquire {
        key,
        owner,
        ttl_ms: ms(LONG),
        idle_ms: ms(LONGER),
        number: 2,
        polling: None,
    };
    assert_eq!(send(&link, retry).await, counted(72));
    assert_numbers(world, [Some(72), Some(72)]);
}

pub async fn resource_counter_stays_below_the_high_water_mark(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    world.set(MAX, "40", None);
    world.set(FENCE, "7", None);
    assert_eq!(send(&link, acquire_fenced(owner)).await, counted(8));
    assert_numbers(world, [Some(8), Some(40)]);
}

pub async fn counter_of_an_earlier_release_continues_with_a_new_ttl(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    world.set(MAX, "64", None);
    // Releases up to 0.1.13 write this suffix.
    world.set(FENCE, "62.0", Some(LONG));
    for (number, largest) in [(63, 64), (64, 64), (65, 65)] {
        assert_eq!(send(&link, acquire_fenced(owner)).await, counted(number));
        assert_numbers(world, [Some(number), Some(largest)]);
        assert!(world.pttl(FENCE) > ms_i64(LONG), "{number}");
        world.delete(KEY);
    }
}

pub async fn a_counter_is_raised_for_the_owner_only_and_never_lowered(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    assert_eq!(send(&link, raise(owner, 5)).await, Ok(Answer::Missing), "the lock is free");
    assert_eq!(send(&link, acquire_fenced(owner)).await, counted(1));
    assert_eq!(send(&link, raise(OwnerId::random(), 5)).await, Ok(Answer::Missing));
    assert_numbers(world, [Some(1), Some(1)]);
    assert_eq!(send(&link, raise(owner, 105)).await, Ok(Answer::Done));
    assert_numbers(world, [Some(105), Some(105)]);
    assert_eq!(send(&link, raise(owner, 105)).await, Ok(Answer::Done), "it stands there");
    assert_eq!(send(&link, raise(owner, 104)).await, Ok(Answer::Missing));
    assert_numbers(world, [Some(105), Some(105)]);
    world.delete(FENCE);
    assert_eq!(send(&link, raise(owner, 104)).await, Ok(Answer::Missing), "as good as the largest");
    assert_numbers(world, [None, Some(105)]);
}

pub async fn repair_restores_the_token_without_overwriting(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    assert_eq!(send(&link, refill(owner, 9)).await, Ok(Answer::Done));
    assert_eq!(world.get(KEY), Some(owner.to_string()));
    assert_numbers(world, [Some(9), Some(9)]);
    assert_taken_for_at_most(&send(&link, refill(OwnerId::random(), 100)).await, LONG);
    assert_numbers(world, [Some(9), Some(9)]);
    world.delete(KEY);
    assert_eq!(send(&link, refill(owner, 3)).await, Ok(Answer::Done));
    assert_numbers(world, [Some(9), Some(9)]);
}

pub async fn tokens_are_exact_and_stop_at_the_limit(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    let limit = FencingToken::MAX.get();
    world.set(MAX, &limit.saturating_sub(1).to_string(), None);
    assert_eq!(send(&link, acquire_fenced(owner)).await, counted(limit));
    assert_eq!(send(&link, raise(owner, limit)).await, Ok(Answer::Done));
    assert_numbers(world, [Some(limit), Some(limit)]);
    // A duplicate that gets no token must not delete the lock.
    let refused = send(&link, acquire_fenced(owner)).await;
    assert_matches!(refused, Err(NodeFailure::Rejected { .. }));
    assert_eq!(send(&link, release(owner)).await, Ok(Answer::Done));
    let refused = send(&link, acquire_fenced(owner)).await;
    assert_matches!(refused, Err(NodeFailure::Rejected { .. }));
    assert_eq!(world.get(KEY), None);
    assert_numbers(world, [Some(limit), Some(limit)]);
    world.delete(FENCE);
    let refused = send(&link, acquire_fenced(owner)).await;
    assert_matches!(refused, Err(NodeFailure::Rejected { .. }));
    assert_eq!(world.get(KEY), None);
    assert_numbers(world, [None, Some(limit)]);
    // A counter below the limit still increments.
    world.set(FENCE, "7", None);
    assert_eq!(send(&link, acquire_fenced(owner)).await, counted(8));
}

pub async fn corrupt_counter_prevents_a_grant(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    for at in [FENCE, MAX] {
        for garbage in ["", "x", "1x", "-1", "1.5", "9007199254740992", "inf", "nan"] {
            world.set(at, garbage, None);
            let refused = send(&link, acquire_fenced(owner)).await;
            assert_matches!(refused, Err(NodeFailure::Rejected { .. }), "{garbage}: {refused:?}");
            assert_eq!(world.get(KEY), None);
            // Lua's numbers cannot tell this max from the largest token, which allows no further one either.
            let is_rounded = at == MAX && garbage == "9007199254740992";
            let garbage = if is_rounded { "9007199254740991" } else { garbage };
            let kept = [FENCE, MAX].map(|key| (key == at).then(|| garbage.to_owned()));
            assert_eq!(numbers(world), kept);
        }
        world.delete(at);
        world.set_list(at);
        let refused = send(&link, acquire_fenced(owner)).await;
        assert_matches!(refused, Err(NodeFailure::Rejected { .. }));
        assert_eq!(send(&link, release(owner)).await, Ok(Answer::Missing), "a release still works");
        world.delete(at);
    }
    assert_eq!(send(&link, acquire_fenced(owner)).await, counted(1));
}

pub async fn floor_is_stored_with_the_marker_and_visible_to_other_clients(world: &impl World) {
    let link = world.node().connect(&[]).await.expect("a connection");
    let at = FleetKeys::with_prefix("test:");
    let inspection = link.inspect(&at, InspectionScope::default(), SOON).await.expect("a reply");
    assert_eq!(inspection.max, Some(0));
    world.set(MAX, "x", None);
    assert_eq!(
        link.inspect(&at, InspectionScope::default(), SOON).await.expect("a reply").max,
        None
    );
    world.delete(MAX);
    let above = |floor| marker_with_floor(&inspection.run_id, floor);
    let (high, low) = (above(30), above(20));
    assert_eq!(link.mark(&at, None, high.clone(), SOON).await, Ok(true));
    assert_numbers(world, [None, Some(64)]);
    // The high-water mark never decreases.
    let seen = Some(high.to_string());
    assert_eq!(link.mark(&at, seen, low.clone(), SOON).await, Ok(true));
    assert_numbers(world, [None, Some(64)]);
    assert_eq!(
        link.inspect(&at, InspectionScope::default(), SOON).await.expect("a reply").max,
        Some(64)
    );
    // A stale counter is ignored.
    world.set(FENCE, "4", None);
    let seen = Some(low.to_string());
    assert_eq!(link.mark(&at, seen, above(30), SOON).await, Ok(true));
    let link = Admitted::admit(link).await;
    assert_eq!(send(&link, acquire_fenced(OwnerId::random())).await, counted(31));
    assert_numbers(world, [Some(31), Some(64)]);
}

pub async fn counter_resumes_from_the_floor(world: &impl World) {
    let link = connect(world).await.link;
    let at = FleetKeys::with_prefix("test:");
    for (counter, floor, number) in
        [(69, 68, 70), (70, 70, 71), (69, 70, 71), (63, 64, 65), (64, 64, 65), (0, 7, 8)]
    {
        let inspection =
            link.inspect(&at, InspectionScope::default(), SOON).await.expect("a reply");
        // A high-water mark that was not rounded up to the end of a step.
        world.set(MAX, "70", None);
        world.set(FENCE, &counter.to_string(), None);
        let marker = marker_with_floor(&inspection.run_id, floor);
        let marker_id = marker.to_expected(&at);
        assert_eq!(link.mark(&at, inspection.marker, marker, SOON).await, Ok(true));
        assert_numbers(world, [Some(counter), Some(128)]);
        let asked = acquire_fenced(OwnerId::random());
        let granted = within(SOON, link.call(&asked, &marker_id)).await;
        assert_eq!(granted, counted(number), "{counter} at {floor}");
        world.delete(KEY);
    }
}

pub async fn fenced_vote_requires_admission(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    assert_eq!(send(&link, acquire_fenced(owner)).await, counted(1));
    world.delete(MARKER);
    for vote in [acquire_fenced(owner), raise(owner, 3), refill(owner, 3)] {
        assert_not_admitted(&send(&link, vote).await);
    }
    assert_numbers(world, [Some(1), Some(1)]);
}

pub async fn batched_operations_run_in_order_and_fail_independently(world: &impl World) {
    let (link, [a, b]) = (connect(world).await, [(); 2].map(|()| OwnerId::random()));
    let all = vec![
        acquire_fenced(a),
        acquire(b, LONG),
        raise(a, 5),
        extend(b, LONG),
        release(a),
        extend(a, LONG),
        acquire_fenced(b),
    ];
    let outcomes = link.call_batch(all, SOON).await.expect("a reply");
    assert_taken_for_at_most(&outcomes[1], LONG);
    assert_taken_for_at_most(&outcomes[3], LONG);
    let others = [0, 2, 4, 5, 6].map(|index| outcomes[index].clone());
    let done = || Ok(Answer::Done);
    assert_eq!(others, [counted(1), done(), done(), Ok(Answer::Missing), counted(6)]);
    assert_eq!(world.get(KEY), Some(b.to_string()));
    assert_numbers(world, [Some(6), Some(6)]);
    // A failed operation does not affect the rest of the batch.
    world.set(FENCE, "x", None);
    let all = vec![release(b), acquire_fenced(a), acquire(a, LONG)];
    let outcomes = link.call_batch(all, SOON).await.expect("a reply");
    assert_matches!(outcomes[1], Err(NodeFailure::Rejected { .. }), "{outcomes:?}");
    assert_eq!([&outcomes[0], &outcomes[2]], [&done(), &done()]);
}

pub async fn batch_holds_64_different_operations(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    let raises = (2..65).map(|token| raise(owner, token));
    let all = std::iter::once(acquire_fenced(owner)).chain(raises).collect();
    let outcomes = link.call_batch(all, SOON).await.expect("a reply");
    assert_eq!(outcomes[0], counted(1));
    assert_eq!(outcomes[1..], vec![Ok(Answer::Done); 63]);
    assert_numbers(world, [Some(64), Some(64)]);
}

pub async fn batch_requires_admission_only_for_votes(world: &impl World) {
    let (mut link, owner) = (connect(world).await, OwnerId::random());
    assert_eq!(send(&link, acquire(owner, LONG)).await, Ok(Answer::Done));
    world.delete(MARKER);
    let all = || vec![extend(owner, LONGER), acquire(owner, LONG), release(owner)];
    let outcomes = link.call_batch(all(), SOON).await.expect("a reply");
    assert_not_admitted(&outcomes[1]);
    assert_eq!([&outcomes[0], &outcomes[2]], [&Ok(Answer::Done), &Ok(Answer::Done)]);
    assert_eq!(world.get(KEY), None);
    world.flush_scripts();
    let outcomes = link.call_batch(all(), SOON).await;
    assert_eq!(outcomes, Err(NodeFailure::NoScript));
    link.admit_again().await;
    let all = vec![acquire(owner, LONG), extend(owner, LONGER)];
    let outcomes = link.call_batch(all, SOON).await;
    assert_eq!(outcomes, Ok(vec![Ok(Answer::Done), Ok(Answer::Done)]));
}
