//! Stopping a holder without an overlap.

use std::pin::pin;

use crate::{
    LockOptions,
    conformance::{
        context::{Context, HOUR, TTL, assert_contended, assert_waits},
        runner::{Case, cases},
    },
};

pub(super) const CASES: &[Case] = cases![
    revoked_lock_passes_on_only_after_its_validity,
    revoked_holder_cannot_renew,
    revoke_spares_a_later_holder_and_a_detached_lock,
];

async fn revoked_lock_passes_on_only_after_its_validity(cx: &Context) {
    let (a, b) = cx.pair().await;
    // Without renewals, the holder never detects the revocation.
    let unrenewed = a.with_options(LockOptions::new().without_renewal().ttl(2 * TTL));
    let guard = unrenewed.acquire_fenced("lock").await.unwrap();
    let mut waiter = pin!(b.acquire_fenced("lock"));
    assert_waits(&mut waiter).await;

    let holder = b.holder("lock").await.unwrap().unwrap();
    assert!(b.revoke("lock", &holder).await.unwrap().done() > 0);
    let next = waiter.await.unwrap();
    assert!(guard.is_lost(), "two holders");
    assert!(next.token() > guard.token());
}

async fn revoked_holder_cannot_renew(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let mut guard = a.acquire("lock").await.unwrap();
    let holder = b.holder("lock").await.unwrap().unwrap();
    for _ in 0..2 {
        assert!(b.revoke("lock", &holder).await.unwrap().done() > 0);
    }

    let revoked = b.holder("lock").await.unwrap().unwrap();
    assert!(revoked.is_revoked() && !revoked.is_same_acquisition(&holder), "{revoked:?}");
    assert_contended(&b, "lock").await;
    assert!(guard.extend(TTL).await.unwrap_err().is_lost());
}

async fn revoke_spares_a_later_holder_and_a_detached_lock(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let first = a.acquire("lock").await.unwrap();
    let holder = b.holder("lock").await.unwrap().unwrap();
    first.release().await.unwrap();
    let second = a.acquire("lock").await.unwrap();
    b.revoke("lock", &holder).await.unwrap();

    let ticket = second.detach(HOUR).await.unwrap();
    let detached = b.holder("lock").await.unwrap().unwrap();
    let error = b.revoke("lock", &detached).await.unwrap_err();
    assert!(error.to_string().contains("quorumlock free"), "{error}");
    a.resume(&ticket).await.unwrap().release().await.unwrap();
}
