//! Who waits for a lock, and when it is his.

use std::time::Duration;

use quorumlock::{
    FencingToken, Key, OwnerId,
    node::{Answer, HandedOver, Link, News, Operation, Outcome},
};

use super::{
    KEY, LONG, LONGER, LinkOf, MARKER, SHORT, SOMEONE, SOON, World, acquire, ask, assert_lives_for,
    assert_taken_for_at_most, connect, eventually, extend, ms, release,
};
use crate::support::admit::Admitted;

pub(super) const QUEUE: &str = "test:wait:lock:a";

/// A client that is called something, as all are that wait.
pub(super) async fn client<W: World>(world: &W) -> Admitted<LinkOf<W>> {
    connect(world).await.called("me")
}

/// Owners in the order in which they came.
pub(super) fn owners<const N: usize>() -> [OwnerId; N] {
    let mut owners = [(); N].map(|()| OwnerId::random());
    owners.sort_unstable();
    owners
}

pub(super) fn wait(owner: OwnerId, number: u32) -> Operation {
    Operation::Acquire { key: Key::new(KEY), owner, ttl_ms: ms(LONG), idle_ms: 0, number }
}

fn wait_fenced(owner: OwnerId, number: u32) -> Operation {
    let idle_ms = ms(LONGER);
    Operation::Acquire { key: Key::new(KEY), owner, ttl_ms: ms(LONG), idle_ms, number }
}

/// What is handed over on this connection.
pub(super) async fn hears(link: &mut Admitted<impl Link>) -> HandedOver {
    let news = tokio::time::timeout(SOON, link.next()).await;
    let News::HandedOver(lock) = news.expect("waited in vain for the lock") else {
        panic!("the connection has ended")
    };
    lock
}

async fn hears_nothing(link: &mut Admitted<impl Link>) {
    let news = tokio::time::timeout(SHORT, link.next()).await;
    assert!(news.is_err(), "{news:?}");
}

#[track_caller]
pub(super) fn assert_holds(world: &impl World, owner: OwnerId) {
    assert_eq!(world.get(KEY), Some(format!("{owner}@me")));
}

/// Whether the node will hand over what is asked for.
pub(super) async fn waits(link: &Admitted<impl Link>, operation: Operation) -> bool {
    matches!(ask(link, operation).await, Ok(Answer::Queued { remaining: Some(_) }))
}

#[expect(clippy::unnecessary_wraps, reason = "to be compared with what a node said")]
pub(super) fn done() -> Outcome {
    Ok(Answer::Done)
}

pub async fn who_waits_is_handed_the_lock_by_its_release(world: &impl World) {
    let (holder, mut waiter) = (client(world).await, client(world).await);
    let [first, second] = owners();
    assert_eq!(ask(&holder, wait(first, 1)).await, done(), "a free lock is granted at once");
    assert!(waits(&waiter, wait(second, 1)).await);
    tokio::time::sleep(SHORT).await;
    assert_eq!(ask(&holder, release(first)).await, done());
    let HandedOver { owner, number, waited, token } = hears(&mut waiter).await;
    assert_eq!((owner, number, token), (second, 1, None));
    assert!(waited >= SHORT && waited < SOON, "{waited:?}");
    assert_holds(world, second);
    assert_lives_for(world, LONG);
    assert_eq!(ask(&waiter, release(second)).await, done());
    assert_eq!((world.get(KEY), world.pttl(QUEUE)), (None, -2), "nothing is left");
}

pub async fn the_lock_goes_to_those_who_wait_in_the_order_in_which_they_came(world: &impl World) {
    let mut link = client(world).await;
    let [first, second, third, holder] = owners();
    assert_eq!(ask(&link, wait(holder, 1)).await, done());
    for owner in [third, first, second] {
        assert!(waits(&link, wait(owner, 1)).await);
    }
    for (owner, next) in [(holder, first), (first, second), (second, third)] {
        assert_eq!(ask(&link, release(owner)).await, done());
        assert_eq!(hears(&mut link).await.owner, next);
        assert_holds(world, next);
    }
    assert_eq!(ask(&link, release(third)).await, done());
    assert_eq!((world.get(KEY), world.pttl(QUEUE)), (None, -2));
}

pub async fn who_asks_again_offers_what_he_has_to_whoever_came_before_him(world: &impl World) {
    let (mut link, [first, second]) = (client(world).await, owners());
    assert_eq!(ask(&link, wait(second, 1)).await, done());
    assert!(waits(&link, wait(first, 1)).await);
    assert!(waits(&link, wait(second, 2)).await, "the first has it now");
    assert_eq!(hears(&mut link).await.owner, first);
    assert_holds(world, first);
    // The other way round he keeps it, for the whole ttl again.
    world.set(KEY, &format!("{first}@me"), Some(SHORT));
    assert_eq!(ask(&link, wait(first, 2)).await, done());
    assert_holds(world, first);
    assert_lives_for(world, LONG);
    hears_nothing(&mut link).await;
    assert_eq!(ask(&link, release(first)).await, done());
    let HandedOver { owner, number, .. } = hears(&mut link).await;
    assert_eq!((owner, number), (second, 2), "it names the last question");
}

pub async fn a_request_goes_with_its_release(world: &impl World) {
    let (mut link, [holder, first, second]) = (client(world).await, owners());
    assert_eq!(ask(&link, wait(holder, 1)).await, done());
    for owner in [first, second] {
        assert!(waits(&link, wait(owner, 1)).await);
    }
    assert_taken_for_at_most(&ask(&link, release(first)).await, LONG);
    assert_eq!(ask(&link, release(holder)).await, done());
    assert_eq!(hears(&mut link).await.owner, second);
    hears_nothing(&mut link).await;
}

pub async fn who_got_the_lock_by_another_question_leaves_no_request(world: &impl World) {
    let (mut link, [first, second, holder]) = (client(world).await, owners());
    assert_eq!(ask(&link, wait(holder, 1)).await, done());
    assert!(waits(&link, wait(first, 1)).await && waits(&link, wait(second, 1)).await);
    world.delete(KEY);
    assert_eq!(ask(&link, acquire(second, LONG)).await, done());
    assert_eq!(ask(&link, release(second)).await, done());
    assert_eq!(hears(&mut link).await.owner, first);
    assert_eq!(ask(&link, release(first)).await, done());
    hears_nothing(&mut link).await;
    assert_eq!((world.get(KEY), world.pttl(QUEUE)), (None, -2));
}

pub async fn who_is_gone_is_passed_over(world: &impl World) {
    let (mut link, gone) = (client(world).await, client(world).await);
    let [first, second, holder] = owners();
    assert_eq!(ask(&link, wait(holder, 1)).await, done());
    assert!(waits(&gone, wait(first, 1)).await);
    assert!(waits(&link, wait(second, 1)).await);
    drop(gone);
    eventually("the end of the connection", || world.clients().len() == 1).await;
    assert_eq!(ask(&link, release(holder)).await, done());
    assert_eq!(hears(&mut link).await.owner, second);
    assert_holds(world, second);
}

pub async fn who_has_not_asked_again_for_five_seconds_is_passed_over(world: &impl World) {
    let (mut link, [frozen, second, holder]) = (client(world).await, owners());
    assert_eq!(ask(&link, wait(holder, 1)).await, done());
    assert!(waits(&link, wait(frozen, 1)).await);
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    assert!(waits(&link, wait(second, 1)).await);
    tokio::time::sleep(Duration::from_millis(2_600)).await;
    assert_eq!(ask(&link, release(holder)).await, done());
    assert_eq!(hears(&mut link).await.owner, second);
    hears_nothing(&mut link).await;
    assert_eq!(world.pttl(QUEUE), -2, "nobody is left");
}

pub async fn a_node_that_is_not_admitted_hands_over_to_nobody(world: &impl World) {
    let (mut link, [first, holder]) = (client(world).await, owners());
    assert_eq!(ask(&link, wait(holder, 1)).await, done());
    assert!(waits(&link, wait(first, 1)).await);
    let marker = world.get(MARKER).expect("a marker");
    world.set(MARKER, &marker.replace("admitted", "waiting"), None);
    assert_eq!(ask(&link, release(holder)).await, done());
    hears_nothing(&mut link).await;
    assert_eq!(world.get(KEY), None);
}

pub async fn a_lock_that_is_handed_over_comes_with_its_number(world: &impl World) {
    let (mut link, [first, second, holder]) = (client(world).await, owners());
    assert_eq!(ask(&link, wait_fenced(holder, 1)).await, Ok(Answer::Counted(FencingToken::new(1))));
    assert!(waits(&link, wait_fenced(first, 1)).await);
    assert!(waits(&link, wait(second, 1)).await);
    assert_eq!(ask(&link, release(holder)).await, done());
    let lock = hears(&mut link).await;
    assert_eq!((lock.owner, lock.token), (first, Some(FencingToken::new(2))));
    assert_eq!(world.get("test:fence:lock:a").as_deref(), Some("2"));
    // What is offered and kept is counted as well.
    assert_eq!(ask(&link, wait_fenced(first, 2)).await, Ok(Answer::Counted(FencingToken::new(3))));
    assert_eq!(ask(&link, release(first)).await, done());
    let lock = hears(&mut link).await;
    assert_eq!((lock.owner, lock.token), (second, None));
}

pub async fn who_waits_for_a_client_that_hands_over_to_nobody_asks_again(world: &impl World) {
    let (link, [first]) = (client(world).await, owners());
    // As a client of the first release has it.
    world.set(KEY, SOMEONE, Some(LONG));
    assert!(waits(&link, wait(first, 1)).await);
    assert_taken_for_at_most(&ask(&link, wait(first, 2)).await, LONG);
    world.delete(KEY);
    assert_eq!(ask(&link, wait(first, 3)).await, done());
    assert_eq!(ask(&link, release(first)).await, done());
    assert_eq!((world.get(KEY), world.pttl(QUEUE)), (None, -2));
}

pub async fn a_node_says_who_has_a_lock(world: &impl World) {
    let (link, [owner]) = (client(world).await, owners());
    let holder = async || link.holder(&Key::new(KEY)).await.expect("an answer");
    assert_eq!(holder().await, None);
    assert_eq!(ask(&link, acquire(owner, LONG)).await, done());
    let (whose, left) = holder().await.expect("somebody");
    assert_eq!(whose, format!("{owner}@me"));
    assert!(left <= LONG && left.saturating_mul(2) > LONG, "{left:?}");
}

pub async fn a_node_remembers_a_text_for_its_time(world: &impl World) {
    let link = client(world).await;
    for (text, ttl) in [("first", LONGER), ("second", LONG)] {
        let (key, ttl_ms) = (Key::new(KEY), ms(ttl));
        let remember = Operation::Remember { key, text: text.to_owned(), ttl_ms };
        assert_eq!(ask(&link, remember).await, done());
        assert_eq!(world.get(KEY).as_deref(), Some(text));
        assert_lives_for(world, ttl);
    }
}

pub async fn what_goes_together_hands_over_in_order(world: &impl World) {
    let (mut link, [first, second, holder]) = (client(world).await, owners());
    let all =
        vec![wait(holder, 1), wait(second, 1), wait(first, 1), release(holder), release(first)];
    let outcomes = link.call_together(all, SOON).await.expect("an answer");
    let others = [0, 3, 4].map(|place| outcomes[place].clone());
    assert_eq!(others, [done(), done(), done()]);
    let are_queued = outcomes[1..3].iter().all(|o| matches!(o, Ok(Answer::Queued { .. })));
    assert!(are_queued, "{outcomes:?}");
    assert_eq!([hears(&mut link).await.owner, hears(&mut link).await.owner], [first, second]);
    assert_holds(world, second);
}

pub async fn duplicate_acquire_keeps_the_vote_it_was_granted(world: &impl World) {
    let (link, [older, younger, holder]) = (client(world).await, owners());
    assert_eq!(ask(&link, wait(holder, 1)).await, done());
    assert!(waits(&link, wait(older, 1)).await && waits(&link, wait(younger, 1)).await);
    world.delete(KEY);
    for _ in 0..3 {
        assert_eq!(ask(&link, wait(younger, 2)).await, done());
        assert_holds(world, younger);
    }
    assert!(waits(&link, wait(younger, 3)).await, "a new request still offers the vote");
    assert_holds(world, older);
}

pub async fn duplicate_acquires_in_any_order_keep_a_handed_over_vote(world: &impl World) {
    let (mut link, [older, younger, holder]) = (client(world).await, owners());
    assert_eq!(ask(&link, wait(holder, 1)).await, done());
    for number in 1..=11 {
        assert!(waits(&link, wait(younger, number)).await);
    }
    assert_eq!(ask(&link, release(holder)).await, done());
    assert_eq!(hears(&mut link).await.number, 11);
    assert!(waits(&link, wait(older, 1)).await);
    assert_eq!(ask(&link, extend(younger, LONGER)).await, done());
    for number in [11, 2, 9, 10, 1, 11] {
        assert_eq!(ask(&link, wait(younger, number)).await, done(), "request {number}");
        assert_holds(world, younger);
        assert_lives_for(world, LONGER);
    }
}

pub async fn batched_release_removes_the_sequence_number(world: &impl World) {
    let (link, [owner]) = (client(world).await, owners());
    let outcomes = link.call_together(vec![wait(owner, 2), release(owner)], SOON).await;
    assert_eq!(outcomes, Ok(vec![done(), done()]));
    assert_eq!((world.get(KEY), world.pttl(QUEUE)), (None, -2));
}
