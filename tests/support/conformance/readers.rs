//! Readers that share a key.

use std::time::Duration;

use quorumlock::{
    Answer, FencingToken, OwnerId,
    internal::{Key, Operation, Polling},
};

use super::{
    KEY, LONG, LONGER, MARKER, SHORT, SOON, World, acquire, assert_lives_for, assert_not_admitted,
    ms,
    queueing::{QUEUE, assert_holds, client, next_hand_off, owners, wait, waits},
    release, send,
};
use crate::{admit::Admitted, futures::eventually_async};

const FENCE: &str = "test:fence:lock:a";

fn key() -> Key {
    Key::new(KEY).for_reader()
}

fn request(owner: OwnerId, ttl: Duration, idle_ms: u64, number: u32) -> Operation {
    Operation::Acquire { key: key(), owner, ttl_ms: ms(ttl), idle_ms, number, polling: None }
}

fn read(owner: OwnerId, ttl: Duration) -> Operation {
    request(owner, ttl, 0, 0)
}

fn read_fenced(owner: OwnerId) -> Operation {
    request(owner, LONG, ms(LONGER), 0)
}

fn wait_to_read(owner: OwnerId, number: u32) -> Operation {
    request(owner, LONG, 0, number)
}

fn poll(owner: OwnerId) -> Operation {
    let key = Key::new(KEY);
    Operation::Acquire {
        key,
        owner,
        ttl_ms: ms(LONG),
        idle_ms: 0,
        number: 0,
        polling: Some(Polling::Wait),
    }
}

fn renew(owner: OwnerId) -> Operation {
    Operation::Extend { key: key(), owner, ttl_ms: ms(LONG) }
}

fn refill(owner: OwnerId) -> Operation {
    let token = FencingToken::new(0);
    Operation::Refill { key: key(), owner, ttl_ms: ms(LONG), idle_ms: 0, token }
}

fn leave(owner: OwnerId) -> Operation {
    Operation::Release { key: key(), owner }
}

async fn succeeds(link: &Admitted, operation: Operation) -> bool {
    matches!(send(link, operation).await.unwrap(), Answer::Done | Answer::Counted(_))
}

async fn token(link: &Admitted, operation: Operation) -> FencingToken {
    let Ok(Answer::Counted(token)) = send(link, operation).await else { panic!("no token") };
    token
}

#[track_caller]
fn assert_readers(world: &impl World, expected: &[OwnerId]) {
    let value = world.get(KEY).unwrap_or_default();
    let mut listed: Vec<_> =
        value.split('\t').filter_map(|entry| Some(entry.split_once("+@")?.0)).collect();
    listed.sort_unstable();
    assert_eq!(listed, Vec::from_iter(expected.iter().map(OwnerId::to_string)), "{value}");
}

pub async fn readers_share_a_key_until_the_last_leaves(world: &impl World) {
    let link = client(world).await;
    let [a, b, writer] = owners();
    assert!(succeeds(&link, read(a, LONG)).await && succeeds(&link, read(b, LONG)).await);
    for reader in [a, b] {
        assert!(!succeeds(&link, acquire(writer, LONG)).await);
        assert!(succeeds(&link, renew(reader)).await && succeeds(&link, leave(reader)).await);
        assert_eq!(send(&link, renew(reader)).await, Ok(Answer::Missing));
    }

    assert!(succeeds(&link, acquire(writer, LONG)).await);
    assert!(!succeeds(&link, read(a, LONG)).await && !succeeds(&link, refill(a)).await);
    assert_holds(world, writer);
}

pub async fn shared_key_expires_with_its_last_reader(world: &impl World) {
    let link = client(world).await;
    let [long, a, b] = owners();
    for (reader, ttl) in [(a, LONG), (long, 10 * LONG), (b, LONG)] {
        assert!(succeeds(&link, read(reader, ttl)).await);
    }
    assert_lives_for(world, 10 * LONG);

    // A renewal for less than the reader has left must not shorten that.
    assert!(succeeds(&link, renew(long)).await);
    assert_lives_for(world, 10 * LONG);

    assert!(succeeds(&link, leave(long)).await);
    assert_lives_for(world, LONG);
}

pub async fn reader_expires_alone(world: &impl World) {
    let link = client(world).await;
    let [live, crashed] = owners();
    assert!(succeeds(&link, read(live, LONG)).await && succeeds(&link, read(crashed, SHORT)).await);
    let expired_at = world.pttl(KEY) - 2 * i64::try_from(ms(SHORT)).unwrap();
    eventually_async("the expiry", SOON, || world.pttl(KEY) < expired_at).await;

    assert_eq!(send(&link, renew(crashed)).await, Ok(Answer::Missing));
    assert!(succeeds(&link, renew(live)).await);
    assert_readers(world, &[live]);
}

pub async fn identity_cannot_stand_for_another_reader(world: &impl World) {
    let [first, second, absent] = owners();
    let link = client(world).await.with_identity(&format!("{absent}+@me"));
    assert!(succeeds(&link, read(first, LONG)).await && succeeds(&link, read(second, LONG)).await);
    assert_eq!(send(&link, leave(absent)).await, Ok(Answer::Missing));
    assert!(succeeds(&link, renew(first)).await && succeeds(&link, renew(second)).await);
}

pub async fn release_admits_the_readers_before_the_next_writer(world: &impl World) {
    let mut link = client(world).await;
    let [holder, a, b, writer, late] = owners();
    assert!(succeeds(&link, acquire(holder, LONG)).await);
    for request in [wait_to_read(late, 1), wait(writer, 1), wait_to_read(b, 1), wait_to_read(a, 1)]
    {
        assert!(waits(&link, request).await);
    }

    assert!(succeeds(&link, release(holder)).await);
    assert_eq!(
        [next_hand_off(&mut link).await.owner, next_hand_off(&mut link).await.owner],
        [a, b]
    );
    assert_readers(world, &[a, b]);

    assert!(succeeds(&link, leave(a)).await);
    assert_readers(world, &[b]);
    assert!(succeeds(&link, leave(b)).await);
    assert_holds(world, writer);
}

pub async fn reader_waits_only_for_earlier_writers(world: &impl World) {
    let mut link = client(world).await;
    let [holder, early, trying, writer, late] = owners();
    assert!(succeeds(&link, read(holder, LONG)).await && waits(&link, wait(writer, 1)).await);

    assert!(
        !succeeds(&link, read(trying, LONG)).await && waits(&link, wait_to_read(late, 1)).await
    );
    assert!(succeeds(&link, wait_to_read(early, 1)).await);
    // A repeated request neither offers the reader's vote nor loses it.
    assert!(succeeds(&link, read(holder, LONG)).await);
    assert_readers(world, &[holder, early]);

    assert!(!succeeds(&link, release(writer)).await);
    assert_eq!(next_hand_off(&mut link).await.owner, late);
    assert_eq!(world.pttl(QUEUE), -2);
}

pub async fn disconnected_reader_is_not_admitted(world: &impl World) {
    let (link, gone) = (client(world).await, client(world).await);
    let [holder, writer, reader] = owners();
    assert!(succeeds(&link, read(holder, LONG)).await && waits(&link, wait(writer, 1)).await);
    assert!(waits(&gone, wait_to_read(reader, 1)).await);
    drop(gone);
    eventually_async("the disconnection", SOON, || world.clients().len() == 1).await;

    assert!(!succeeds(&link, release(writer)).await);
    assert_readers(world, &[holder]);
}

pub async fn downgrade_admits_no_reader_by_itself(world: &impl World) {
    let link = client(world).await;
    let [holder, waiter, other] = owners();
    assert!(
        succeeds(&link, acquire(holder, LONG)).await && waits(&link, wait_to_read(waiter, 1)).await
    );

    // Both operations can run in a quarantine.
    assert!(succeeds(&link, renew(holder)).await && succeeds(&link, refill(holder)).await);
    assert_readers(world, &[holder]);
    assert!(!succeeds(&link, leave(other)).await);
    assert_readers(world, &[holder, waiter]);
}

pub async fn node_without_its_marker_admits_no_reader(world: &impl World) {
    let link = client(world).await;
    let [holder, writer, waiter, other] = owners();
    assert!(succeeds(&link, read(holder, LONG)).await && waits(&link, wait(writer, 1)).await);
    assert!(waits(&link, wait_to_read(waiter, 1)).await);
    world.delete(MARKER);

    assert!(!succeeds(&link, release(writer)).await);
    assert_not_admitted(&send(&link, read(other, LONG)).await);
    assert_readers(world, &[holder]);
}

pub async fn refill_joins_the_readers_despite_a_waiting_writer(world: &impl World) {
    let link = client(world).await;
    let [writer, a, b] = owners();
    assert!(succeeds(&link, refill(a)).await && waits(&link, wait(writer, 1)).await);
    assert!(succeeds(&link, refill(b)).await);
    assert_readers(world, &[a, b]);
}

pub async fn polling_writer_closes_the_list_and_gets_the_key(world: &impl World) {
    let link = client(world).await;
    let [a, b, late, writer] = owners();
    assert!(succeeds(&link, read(a, LONG)).await && !succeeds(&link, acquire(writer, LONG)).await);
    assert!(succeeds(&link, read(b, LONG)).await, "a try closes nothing");

    assert!(!succeeds(&link, poll(writer)).await);
    for reader in [a, b] {
        assert!(succeeds(&link, renew(reader)).await && succeeds(&link, leave(reader)).await);
        assert!(!succeeds(&link, read(late, LONG)).await);
    }
    assert!((0..=5_000).contains(&world.pttl(KEY)));
    assert!(succeeds(&link, poll(writer)).await);
    assert_holds(world, writer);
}

pub async fn list_of_readers_is_limited(world: &impl World) {
    let link = client(world).await.with_identity(&"x".repeat(128));
    let first = OwnerId::random();
    assert!(succeeds(&link, read(first, 10 * LONG)).await);
    let mut readers = 1;
    while succeeds(&link, read(OwnerId::random(), 10 * LONG)).await {
        readers += 1;
        assert!(readers < 200);
    }
    assert!(readers > 180 && succeeds(&link, renew(first)).await, "{readers} readers");
}

pub async fn raise_of_a_reader_never_lowers_the_counter(world: &impl World) {
    let link = client(world).await;
    let [a, b, absent] = owners();
    let first = token(&link, read_fenced(a)).await;
    let second = token(&link, read_fenced(b)).await;
    let raise = |owner| Operation::Raise { key: key(), owner, idle_ms: ms(LONGER), token: first };

    assert!(first < second && succeeds(&link, raise(a)).await);
    assert!(!succeeds(&link, raise(absent)).await);
    assert_eq!(world.get(FENCE), Some(second.to_string()));
}

pub async fn failed_token_leaves_a_shared_key(world: &impl World) {
    let link = client(world).await;
    let [writer, waiter, failing] = owners();
    assert!(
        succeeds(&link, acquire(writer, LONG)).await && waits(&link, wait_to_read(waiter, 1)).await
    );
    world.delete(KEY);
    world.set(FENCE, "text", None);

    // This request creates the key, and admits the waiter before it fails.
    send(&link, request(failing, LONG, ms(LONGER), 1)).await.unwrap_err();
    assert!(succeeds(&link, renew(waiter)).await);
}
