//! The life of a lock on each backend, with time limits that suit an overloaded machine.

use std::pin::pin;

use quorumlock::{
    Locker, LockerBuilder,
    internal::conformance::{assert_contended, assert_waits, connect, renewed},
};
use tokio::time::timeout;

use crate::support::timing::{LIMIT, MINUTE, MS};

/// Takes, renews, hands over and loses a lock, hands over a permit, and shuts down.
pub(crate) async fn check(builder: impl Fn() -> LockerBuilder) {
    let settings = || builder().new_fleet().max_ttl(MINUTE).renew_every(MS(500));
    let client = || connect(settings().connect_timeout(LIMIT));
    let first = client().await;
    let second = client().await;

    let held = first.acquire_fenced("lock").await.unwrap();
    renewed(&held).await;
    assert_contended(&second, "lock").await;

    let mut waiter = pin!(second.acquire_fenced("lock"));
    assert_waits(&mut waiter).await;
    let earlier_token = held.token();
    drop(held);
    let next = waiter.await.unwrap();
    assert!(next.token() > earlier_token);

    let holder = first.holder("lock").await.unwrap().unwrap();
    first.revoke("lock", &holder).await.unwrap();
    timeout(LIMIT, next.lost()).await.expect("the loss");

    hand_over_a_permit(&first, &second).await;
    crate::shutdown::keeps_only_the_locks_of_blocked_work(&first, &second).await;
}

async fn hand_over_a_permit(first: &Locker, second: &Locker) {
    let _kept = first.permit("pool", 2).await.unwrap();
    let released = first.permit("pool", 2).await.unwrap();
    let mut waiter = pin!(second.permit("pool", 2));
    assert_waits(&mut waiter).await;

    drop(released);
    let permit = waiter.await.unwrap();
    renewed(&permit).await;
    renewed(&permit).await;
    assert!(first.try_permit("pool", 2).await.unwrap_err().is_contended());
}
