//! Wait queues and hand-off.

use std::time::Duration;

use quorumlock::{
    Answer, FencingToken, OwnerId,
    internal::{HandedOver, Key, LinkEvent, Operation, Outcome},
};

use super::{
    KEY, LONG, LONGER, MARKER, SHORT, SOMEONE, SOON, World, acquire, assert_lives_for,
    assert_taken_for_at_most, connect, extend, ms, release, send,
};
use crate::{admit::Admitted, futures::eventually_async};

pub(super) const QUEUE: &str = "test:wait:lock:a";

/// Connects with a client identity, which every waiter has.
pub(super) async fn client<W: World>(world: &W) -> Admitted {
    connect(world).await.with_identity("me")
}

/// Returns owner IDs in arrival order.
pub(super) fn owners<const N: usize>() -> [OwnerId; N] {
    let mut owners = [(); N].map(|()| OwnerId::random());
    owners.sort_unstable();
    owners
}

pub(super) fn wait(owner: OwnerId, number: u32) -> Operation {
    Operation::Acquire {
        key: Key::new(KEY),
        owner,
        ttl_ms: ms(LONG),
        idle_ms: 0,
        number,
        polling: None,
    }
}

fn wait_fenced(owner: OwnerId, number: u32) -> Operation {
    let idle_ms = ms(LONGER);
    Operation::Acquire {
        key: Key::new(KEY),
        owner,
        ttl_ms: ms(LONG),
        idle_ms,
        number,
        polling: None,
    }
}

/// Receives the next hand-off notification.
pub(super) async fn next_hand_off(link: &mut Admitted) -> HandedOver {
    let event = tokio::time::timeout(SOON, link.next_event()).await;
    let LinkEvent::HandedOver(lock) = event.expect("timed out waiting for the lock") else {
        panic!("the connection has ended")
    };
    lock
}

async fn assert_no_hand_off(link: &mut Admitted) {
    let event = tokio::time::timeout(SHORT, link.next_event()).await;
    assert!(event.is_err(), "{event:?}");
}

#[track_caller]
pub(super) fn assert_holds(world: &impl World, owner: OwnerId) {
    assert_eq!(world.get(KEY), Some(format!("{owner}@me")));
}

/// Sends the operation and returns whether it was queued.
pub(super) async fn waits(link: &Admitted, operation: Operation) -> bool {
    matches!(send(link, operation).await, Ok(Answer::Queued { remaining: Some(_) }))
}

#[expect(clippy::unnecessary_wraps, reason = "compared with node replies")]
pub(super) fn done() -> Outcome {
    Ok(Answer::Done)
}

pub async fn release_hands_off_to_the_waiter(world: &impl World) {
    let (holder, mut waiter) = (client(world).await, client(world).await);
    let [first, second] = owners();
    assert_eq!(send(&holder, wait(first, 1)).await, done(), "a free lock is granted at once");
    assert!(waits(&waiter, wait(second, 1)).await);
    tokio::time::sleep(SHORT).await;
    assert_eq!(send(&holder, release(first)).await, done());
    let HandedOver { owner, number, waited, token } = next_hand_off(&mut waiter).await;
    assert_eq!((owner, number, token), (second, 1, None));
    assert!(waited >= SHORT && waited < SOON, "{waited:?}");
    assert_holds(world, second);
    assert_lives_for(world, LONG);
    assert_eq!(send(&waiter, release(second)).await, done());
    assert_eq!((world.get(KEY), world.pttl(QUEUE)), (None, -2), "nothing is left");
}

pub async fn hand_off_follows_arrival_order(world: &impl World) {
    let mut link = client(world).await;
    let [first, second, third, holder] = owners();
    assert_eq!(send(&link, wait(holder, 1)).await, done());
    for owner in [third, first, second] {
        assert!(waits(&link, wait(owner, 1)).await);
    }
    for (owner, next) in [(holder, first), (first, second), (second, third)] {
        assert_eq!(send(&link, release(owner)).await, done());
        assert_eq!(next_hand_off(&mut link).await.owner, next);
        assert_holds(world, next);
    }
    assert_eq!(send(&link, release(third)).await, done());
    assert_eq!((world.get(KEY), world.pttl(QUEUE)), (None, -2));
}

pub async fn retry_yields_the_vote_to_an_older_waiter(world: &impl World) {
    let (mut link, [first, second]) = (client(world).await, owners());
    assert_eq!(send(&link, wait(second, 1)).await, done());
    assert!(waits(&link, wait(first, 1)).await);
    assert!(waits(&link, wait(second, 2)).await, "the first has it now");
    assert_eq!(next_hand_off(&mut link).await.owner, first);
    assert_holds(world, first);
    // The older waiter keeps the key when it retries, and its TTL is reset.
    world.set(KEY, &format!("{first}@me"), Some(SHORT));
    assert_eq!(send(&link, wait(first, 2)).await, done());
    assert_holds(world, first);
    assert_lives_for(world, LONG);
    assert_no_hand_off(&mut link).await;
    assert_eq!(send(&link, release(first)).await, done());
    let HandedOver { owner, number, .. } = next_hand_off(&mut link).await;
    assert_eq!((owner, number), (second, 2), "the hand-off identifies the latest request");
}

pub async fn release_removes_the_queue_entry(world: &impl World) {
    let (mut link, [holder, first, second]) = (client(world).await, owners());
    assert_eq!(send(&link, wait(holder, 1)).await, done());
    for owner in [first, second] {
        assert!(waits(&link, wait(owner, 1)).await);
    }
    assert_taken_for_at_most(&send(&link, release(first)).await, LONG);
    assert_eq!(send(&link, release(holder)).await, done());
    assert_eq!(next_hand_off(&mut link).await.owner, second);
    assert_no_hand_off(&mut link).await;
}

pub async fn direct_acquire_leaves_no_queue_entry(world: &impl World) {
    let (mut link, [first, second, holder]) = (client(world).await, owners());
    assert_eq!(send(&link, wait(holder, 1)).await, done());
    assert!(waits(&link, wait(first, 1)).await && waits(&link, wait(second, 1)).await);
    world.delete(KEY);
    assert_eq!(send(&link, acquire(second, LONG)).await, done());
    assert_eq!(send(&link, release(second)).await, done());
    assert_eq!(next_hand_off(&mut link).await.owner, first);
    assert_eq!(send(&link, release(first)).await, done());
    assert_no_hand_off(&mut link).await;
    assert_eq!((world.get(KEY), world.pttl(QUEUE)), (None, -2));
}

pub async fn disconnected_waiter_is_skipped(world: &impl World) {
    let (mut link, gone) = (client(world).await, client(world).await);
    let [first, second, holder] = owners();
    assert_eq!(send(&link, wait(holder, 1)).await, done());
    assert!(waits(&gone, wait(first, 1)).await);
    assert!(waits(&link, wait(second, 1)).await);
    drop(gone);
    eventually_async("the end of the connection", SOON, || world.clients().len() == 1).await;
    assert_eq!(send(&link, release(holder)).await, done());
    assert_eq!(next_hand_off(&mut link).await.owner, second);
    assert_holds(world, second);
}

pub async fn waiter_is_skipped_after_five_seconds_without_a_retry(world: &impl World) {
    let (mut link, [frozen, second, holder]) = (client(world).await, owners());
    assert_eq!(send(&link, wait(holder, 1)).await, done());
    assert!(waits(&link, wait(frozen, 1)).await);
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    assert!(waits(&link, wait(second, 1)).await);
    tokio::time::sleep(Duration::from_millis(2_600)).await;
    assert_eq!(send(&link, release(holder)).await, done());
    assert_eq!(next_hand_off(&mut link).await.owner, second);
    assert_no_hand_off(&mut link).await;
    assert_eq!(world.pttl(QUEUE), -2, "the queue is empty");
}

pub async fn quarantined_node_does_not_hand_off(world: &impl World) {
    let (mut link, [first, holder]) = (client(world).await, owners());
    assert_eq!(send(&link, wait(holder, 1)).await, done());
    assert!(waits(&link, wait(first, 1)).await);
    let marker = world.get(MARKER).expect("a marker");
    world.set(MARKER, &marker.replace("admitted", "waiting"), None);
    assert_eq!(send(&link, release(holder)).await, done());
    assert_no_hand_off(&mut link).await;
    assert_eq!(world.get(KEY), None);
}

pub async fn hand_off_includes_the_fencing_token(world: &impl World) {
    let (mut link, [first, second, holder]) = (client(world).await, owners());
    assert_eq!(
        send(&link, wait_fenced(holder, 1)).await,
        Ok(Answer::Counted(FencingToken::new(1)))
    );
    assert!(waits(&link, wait_fenced(first, 1)).await);
    assert!(waits(&link, wait(second, 1)).await);
    assert_eq!(send(&link, release(holder)).await, done());
    let lock = next_hand_off(&mut link).await;
    assert_eq!((lock.owner, lock.token), (first, Some(FencingToken::new(2))));
    assert_eq!(world.get("test:fence:lock:a").as_deref(), Some("2"));
    // A vote that is offered but kept also gets a new token.
    assert_eq!(send(&link, wait_fenced(first, 2)).await, Ok(Answer::Counted(FencingToken::new(3))));
    assert_eq!(send(&link, release(first)).await, done());
    let lock = next_hand_off(&mut link).await;
    assert_eq!((lock.owner, lock.token), (second, None));
}

pub async fn waiter_polls_behind_another_librarys_holder(world: &impl World) {
    let (link, [first]) = (client(world).await, owners());
    // A value without an identity, whose holder never hands off.
    world.set(KEY, SOMEONE, Some(LONG));
    assert!(waits(&link, wait(first, 1)).await);
    assert_taken_for_at_most(&send(&link, wait(first, 2)).await, LONG);
    world.delete(KEY);
    assert_eq!(send(&link, wait(first, 3)).await, done());
    assert_eq!(send(&link, release(first)).await, done());
    assert_eq!((world.get(KEY), world.pttl(QUEUE)), (None, -2));
}

pub async fn node_reports_the_holder(world: &impl World) {
    let (link, [owner]) = (client(world).await, owners());
    let holder = async || link.holder(&Key::new(KEY)).await.expect("a reply");
    assert_eq!(holder().await, None);
    assert_eq!(send(&link, acquire(owner, LONG)).await, done());
    let (whose, left) = holder().await.expect("a holder");
    assert_eq!(whose, format!("{owner}@me"));
    assert!(left <= LONG && left.saturating_mul(2) > LONG, "{left:?}");
}

pub async fn record_is_stored_with_its_ttl(world: &impl World) {
    let link = client(world).await;
    for (text, ttl) in [("first", LONGER), ("second", LONG)] {
        let (key, ttl_ms) = (Key::new(KEY), ms(ttl));
        let remember = Operation::Remember { key, text: text.to_owned(), ttl_ms };
        assert_eq!(send(&link, remember).await, done());
        assert_eq!(world.get(KEY).as_deref(), Some(text));
        assert_lives_for(world, ttl);
    }
}

pub async fn batch_hands_off_in_order(world: &impl World) {
    let (mut link, [first, second, holder]) = (client(world).await, owners());
    let all =
        vec![wait(holder, 1), wait(second, 1), wait(first, 1), release(holder), release(first)];
    let outcomes = link.call_batch(all, SOON).await.expect("a reply");
    let others = [0, 3, 4].map(|index| outcomes[index].clone());
    assert_eq!(others, [done(), done(), done()]);
    let are_queued = outcomes[1..3].iter().all(|o| matches!(o, Ok(Answer::Queued { .. })));
    assert!(are_queued, "{outcomes:?}");
    assert_eq!(
        [next_hand_off(&mut link).await.owner, next_hand_off(&mut link).await.owner],
        [first, second]
    );
    assert_holds(world, second);
}

pub async fn duplicate_acquire_keeps_the_vote_it_was_granted(world: &impl World) {
    let (link, [older, younger, holder]) = (client(world).await, owners());
    assert_eq!(send(&link, wait(holder, 1)).await, done());
    assert!(waits(&link, wait(older, 1)).await && waits(&link, wait(younger, 1)).await);
    world.delete(KEY);
    for _ in 0..3 {
        assert_eq!(send(&link, wait(younger, 2)).await, done());
        assert_holds(world, younger);
    }
    assert!(waits(&link, wait(younger, 3)).await, "a new request still offers the vote");
    assert_holds(world, older);
}

pub async fn duplicate_acquires_in_any_order_keep_a_handed_over_vote(world: &impl World) {
    let (mut link, [older, younger, holder]) = (client(world).await, owners());
    assert_eq!(send(&link, wait(holder, 1)).await, done());
    for number in 1..=11 {
        assert!(waits(&link, wait(younger, number)).await);
    }
    assert_eq!(send(&link, release(holder)).await, done());
    assert_eq!(next_hand_off(&mut link).await.number, 11);
    assert!(waits(&link, wait(older, 1)).await);
    assert_eq!(send(&link, extend(younger, LONGER)).await, done());
    for number in [11, 2, 9, 10, 1, 11] {
        assert_eq!(send(&link, wait(younger, number)).await, done(), "request {number}");
        assert_holds(world, younger);
        assert_lives_for(world, LONGER);
    }
}

pub async fn batched_release_removes_the_sequence_number(world: &impl World) {
    let (link, [owner]) = (client(world).await, owners());
    let outcomes = link.call_batch(vec![wait(owner, 2), release(owner)], SOON).await;
    assert_eq!(outcomes, Ok(vec![done(), done()]));
    assert_eq!((world.get(KEY), world.pttl(QUEUE)), (None, -2));
}
