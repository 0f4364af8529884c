//! The effect of acquire, extend and release on the lock key.

use std::time::Duration;

use quorumlock::{Answer, OwnerId};

use super::{
    KEY, LONG, LONGER, SHORT, SOMEONE, SOON, World, acquire, assert_lives_for,
    assert_taken_for_at_most, assert_wrong_type, connect, extend, release, send,
};
use crate::futures::eventually_async;

pub async fn a_free_key_is_granted_with_owner_and_ttl(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    assert_eq!(send(&link, acquire(owner, LONG)).await, Ok(Answer::Done));
    assert_eq!(world.get(KEY), Some(owner.to_string()));
    assert_lives_for(world, LONG);
}

pub async fn a_held_key_is_refused_and_left_alone(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    send(&link, acquire(owner, LONG)).await.expect("granted");
    let refused = send(&link, acquire(OwnerId::random(), LONGER)).await;
    assert_taken_for_at_most(&refused, LONG);
    assert_eq!(world.get(KEY), Some(owner.to_string()));
    assert_lives_for(world, LONG);
}

pub async fn repeated_acquire_keeps_the_key_for_at_least_the_ttl(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    for (ttl, lives_for) in [(LONG, LONG), (LONGER, LONGER), (LONG, LONGER)] {
        assert_eq!(send(&link, acquire(owner, ttl)).await, Ok(Answer::Done));
        assert_lives_for(world, lives_for);
    }
    assert_taken_for_at_most(&send(&link, acquire(OwnerId::random(), LONG)).await, LONGER);
}

pub async fn key_without_a_ttl_is_held_indefinitely(world: &impl World) {
    world.set(KEY, SOMEONE, None);
    let (link, owner) = (connect(world).await, OwnerId::random());
    let for_good = Ok(Answer::Taken { remaining: None });
    assert_eq!(send(&link, acquire(owner, LONG)).await, for_good);
    assert_eq!(send(&link, extend(owner, LONG)).await, for_good);
    assert_eq!(send(&link, release(owner)).await, for_good);
    assert_eq!(world.get(KEY).as_deref(), Some(SOMEONE));
    assert_eq!(world.pttl(KEY), -1);
}

pub async fn a_key_of_another_type_is_neither_granted_nor_touched(world: &impl World) {
    world.set_list(KEY);
    let (link, owner) = (connect(world).await, OwnerId::random());
    let acquired = send(&link, acquire(owner, LONG)).await;
    assert_eq!(acquired, Ok(Answer::Taken { remaining: None }));
    assert_wrong_type(&send(&link, extend(owner, LONG)).await);
    assert_wrong_type(&send(&link, release(owner)).await);
    assert_eq!(world.pttl(KEY), -1, "the list is as it was");
}

pub async fn an_expired_key_is_free(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    send(&link, acquire(owner, SHORT)).await.expect("granted");
    eventually_async("the expiry", SOON, || world.pttl(KEY) == -2).await;
    assert_eq!(send(&link, extend(owner, LONG)).await, Ok(Answer::Missing));
    assert_eq!(send(&link, acquire(OwnerId::random(), LONG)).await, Ok(Answer::Done));
    assert_taken_for_at_most(&send(&link, release(owner)).await, LONG);
}

pub async fn owner_can_extend_its_key(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    send(&link, acquire(owner, LONG)).await.expect("granted");
    assert_eq!(send(&link, extend(owner, LONGER)).await, Ok(Answer::Done));
    assert_lives_for(world, LONGER);
    assert_eq!(world.get(KEY), Some(owner.to_string()));
}

pub async fn extending_never_shortens(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    send(&link, acquire(owner, LONG)).await.expect("granted");
    assert_eq!(send(&link, extend(owner, Duration::from_secs(1))).await, Ok(Answer::Done));
    assert_lives_for(world, LONG);
}

pub async fn extending_a_key_that_lost_its_ttl_gives_it_none(world: &impl World) {
    let (link, owner) = (connect(world).await.with_identity("me"), OwnerId::random());
    world.set(KEY, &format!("{owner}@me"), None);
    assert_eq!(send(&link, extend(owner, LONG)).await, Ok(Answer::Done));
    assert_eq!(world.pttl(KEY), -1);
}

pub async fn extending_a_missing_key_does_not_create_it(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    send(&link, acquire(owner, LONG)).await.expect("granted");
    world.delete(KEY);
    assert_eq!(send(&link, extend(owner, LONG)).await, Ok(Answer::Missing));
    assert_eq!(world.get(KEY), None);
}

pub async fn extend_rejects_another_owner(world: &impl World) {
    world.set(KEY, SOMEONE, Some(LONG));
    let link = connect(world).await;
    assert_taken_for_at_most(&send(&link, extend(OwnerId::random(), LONGER)).await, LONG);
    assert_lives_for(world, LONG);
}

pub async fn release_deletes_the_owners_key(world: &impl World) {
    let (link, owner) = (connect(world).await, OwnerId::random());
    send(&link, acquire(owner, LONG)).await.expect("granted");
    assert_eq!(send(&link, release(owner)).await, Ok(Answer::Done));
    assert_eq!(world.get(KEY), None);
}

pub async fn release_reports_a_missing_key(world: &impl World) {
    let link = connect(world).await;
    assert_eq!(send(&link, release(OwnerId::random())).await, Ok(Answer::Missing));
}

pub async fn release_keeps_another_owners_key(world: &impl World) {
    world.set(KEY, SOMEONE, Some(LONG));
    let link = connect(world).await;
    assert_taken_for_at_most(&send(&link, release(OwnerId::random())).await, LONG);
    assert_eq!(world.get(KEY).as_deref(), Some(SOMEONE));
    assert_lives_for(world, LONG);
}
