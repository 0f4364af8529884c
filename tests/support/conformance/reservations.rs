//! How a holder repairs its lock on a node where a waiter has taken the key.

use quorumlock::{
    Answer, FencingToken, OwnerId,
    internal::{Key, Operation},
};

use super::{
    KEY, LONG, SOON, World, assert_lives_for, assert_taken_for_at_most, extend, ms,
    queueing::{QUEUE, assert_holds, client, done, next_hand_off, owners, wait, waits},
    release, send,
};

fn refill(owner: OwnerId) -> Operation {
    let token = FencingToken::new(0);
    Operation::Refill { key: Key::new(KEY), owner, ttl_ms: ms(LONG), idle_ms: 0, token }
}

pub async fn reservation_takes_the_key_from_an_older_waiter(world: &impl World) {
    let (link, [waiter, holder]) = (client(world).await, owners());
    assert_eq!(send(&link, wait(waiter, 1)).await, done());
    assert_taken_for_at_most(&send(&link, refill(holder)).await, LONG);
    assert_holds(world, waiter);
    assert!(waits(&link, wait(waiter, 2)).await);
    assert_eq!(world.get(KEY), Some(format!("!{holder}@me")));
    assert_taken_for_at_most(&send(&link, extend(holder, LONG)).await, LONG);
    assert_taken_for_at_most(&send(&link, refill(waiter)).await, LONG);
    assert_eq!(send(&link, refill(holder)).await, done());
    assert_holds(world, holder);
    assert_lives_for(world, LONG);
    assert_eq!(world.get("test:fence:lock:a"), None, "an unfenced lock has no counter");
}

pub async fn released_reservation_is_handed_over_and_does_not_count_as_held(world: &impl World) {
    let (mut link, [waiter, holder]) = (client(world).await, owners());
    assert_eq!(send(&link, wait(waiter, 1)).await, done());
    assert_taken_for_at_most(&send(&link, refill(holder)).await, LONG);
    assert!(waits(&link, wait(waiter, 2)).await);
    assert_eq!(send(&link, release(holder)).await, Ok(Answer::Missing));
    assert_eq!(next_hand_off(&mut link).await.owner, waiter);
}

pub async fn repair_and_release_remove_a_queued_reservation(world: &impl World) {
    let (link, [waiter, holder]) = (client(world).await, owners());
    let batch = vec![wait(waiter, 1), refill(holder), release(holder)];
    link.call_batch(batch, SOON).await.expect("a reply");
    assert_eq!(world.pttl(QUEUE), -2);
    assert_taken_for_at_most(&send(&link, refill(holder)).await, LONG);
    assert!(world.pttl(QUEUE) > 0);
    world.delete(KEY);
    assert_eq!(send(&link, refill(holder)).await, done());
    world.delete(KEY);
    assert_eq!(send(&link, wait(waiter, 1)).await, done());
    assert_eq!(send(&link, release(waiter)).await, done());
    assert_eq!((world.get(KEY), world.pttl(QUEUE)), (None, -2));
}

pub async fn duplicate_acquire_keeps_a_repaired_vote(world: &impl World) {
    let (link, [waiter, holder]) = (client(world).await, owners());
    assert_eq!(send(&link, refill(holder)).await, done());
    assert!(waits(&link, wait(waiter, 1)).await);
    assert_eq!(send(&link, wait(holder, 2)).await, done());
    assert_holds(world, holder);
}
