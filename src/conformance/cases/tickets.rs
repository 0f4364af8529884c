//! Detaching and resuming locks.

use std::{assert_matches, pin::pin, time::Duration};

use futures::future::join_all;
use tokio::time::timeout;

use crate::{
    DetachError, LockOptions, Locker, ResumeError, Ticket,
    conformance::{
        context::{Context, HOUR, SECOND, TTL, assert_acquirable, assert_waits, connect},
        runner::{Case, cases},
    },
};

pub(super) const CASES: &[Case] = cases![
    detached_lock_outlives_its_client_and_precedes_waiters,
    one_of_several_receivers_resumes,
    expired_or_freed_ticket_is_gone,
    foreign_ticket_changes_nothing,
    invalid_or_lost_detach_fails,
    permit_can_be_detached,
];

async fn detach(locker: &Locker, keep_for: Duration) -> Ticket {
    locker.acquire("lock").await.unwrap().detach(keep_for).await.unwrap()
}

async fn detached_lock_outlives_its_client_and_precedes_waiters(cx: &Context) {
    let sender = cx.client().await;
    let (receiver, other) = cx.long_ttl_pair().await;
    let guard = sender.acquire_fenced("lock").await.unwrap();
    let sender_token = guard.token();
    let mut waiter = pin!(other.acquire_fenced("lock"));
    assert_waits(&mut waiter).await;

    // The detached lock stays held for longer than a TTL after the sender has shut down.
    let text = guard.detach(24 * HOUR).await.unwrap().to_string();
    sender.shutdown().await;
    assert!(timeout(TTL + SECOND, &mut waiter).await.is_err());
    let holder = other.holder("lock").await.unwrap().unwrap();
    assert!(holder.is_detached() && holder.remaining() > 23 * HOUR, "{holder:?}");

    // The receiver gets the lock first, although the waiter requested it earlier.
    let ticket = text.parse().unwrap();
    let guard = receiver.resume(&ticket).await.unwrap();
    assert_eq!(guard.resource(), "lock");
    assert_waits(&mut waiter).await;
    let receiver_token = guard.token();
    guard.release().await.unwrap();
    let waiter_guard = waiter.await.unwrap();
    assert!(sender_token < receiver_token && receiver_token < waiter_guard.token());

    // The used ticket is invalid, whether the lock is held or free.
    assert_eq!(receiver.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
    waiter_guard.release().await.unwrap();
    assert_eq!(receiver.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
}

async fn one_of_several_receivers_resumes(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let ticket = detach(&a, HOUR).await;
    // Dropping a guard must not restore the ticket.
    let resumed = join_all(
        [&a, &b].repeat(3).into_iter().map(async |locker| locker.resume(&ticket).await.map(drop)),
    );
    let errors: Vec<ResumeError> = resumed.await.into_iter().filter_map(Result::err).collect();
    assert_eq!(errors, vec![ResumeError::Gone; 5]);

    let ticket = detach(&a, HOUR).await;
    let guard = a.resume(&ticket).await.unwrap();
    let impatient = b.with_options(LockOptions::new().wait_timeout(Duration::ZERO));
    let error = impatient.resume(&ticket).await.unwrap_err();
    assert_matches!(&error, ResumeError::Acquire(error) if error.is_contended(), "{error}");
    let again = guard.detach(HOUR).await.unwrap();
    assert_eq!(b.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
    b.resume(&again).await.unwrap().release().await.unwrap();
}

async fn expired_or_freed_ticket_is_gone(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let ticket = detach(&a, SECOND).await;
    assert_acquirable(&b, "lock").await;
    assert_eq!(b.resume(&ticket).await.unwrap_err(), ResumeError::Gone);

    let ticket = detach(&a, HOUR).await;
    let (name, holder) = b.holders().await.unwrap().pop().unwrap();
    b.force_release(&name, &holder).await.unwrap();
    assert_eq!(b.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
    assert_acquirable(&b, "lock").await;
}

async fn foreign_ticket_changes_nothing(cx: &Context) {
    let locker = cx.client().await;
    let foreign = connect(cx.builder().key_prefix(format!("{}other:", cx.prefix))).await;
    let ticket = detach(&locker, HOUR).await;
    assert_eq!(foreign.resume(&ticket).await.unwrap_err(), ResumeError::Foreign);
    drop(locker.resume(&ticket).await.unwrap());
}

async fn invalid_or_lost_detach_fails(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    for keep_for in [Duration::ZERO, 31 * 24 * HOUR] {
        let guard = a.acquire("lock").await.unwrap();
        assert_matches!(guard.detach(keep_for).await, Err(DetachError::Options(_)));
    }
    let guard = a.acquire("lock").await.unwrap();
    // Leaves time for the votes of all nodes.
    assert_waits(b.acquire("lock")).await;
    b.force_release("lock", &b.holder("lock").await.unwrap().unwrap()).await.unwrap();
    let _next = b.acquire("lock").await.unwrap();
    assert_eq!(guard.detach(HOUR).await, Err(DetachError::Lost));
    assert!(!b.holder("lock").await.unwrap().unwrap().is_detached());
}

async fn permit_can_be_detached(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let ticket = a.permit("pool", 1).await.unwrap().detach(HOUR).await.unwrap();
    assert!(b.try_permit("pool", 1).await.unwrap_err().is_contended());
    a.resume(&ticket).await.unwrap().release().await.unwrap();
    drop(b.permit("pool", 1).await.unwrap());
}
