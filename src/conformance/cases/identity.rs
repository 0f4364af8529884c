//! The identities of single calls.

use std::{future::pending, pin::pin};

use futures::future::join_all;
use tokio::time::sleep;

use crate::{
    JobOutcome, LockOptions, Locker, RunError, Schedule,
    conformance::{
        context::{Context, HOUR, SECOND, TTL, assert_acquirable, assert_waits, eventually},
        runner::{Case, cases},
    },
};

pub(super) const CASES: &[Case] = cases![
    each_lock_keeps_the_identity_of_its_call,
    identity_labels_a_waiter_but_grants_nothing,
    each_permit_shows_its_own_caller,
    resumed_lock_has_the_identity_of_its_receiver,
    running_job_has_the_identity_of_its_handle,
];

async fn identity_of(locker: &Locker, name: &str) -> String {
    locker.holder(name).await.unwrap().unwrap().identity().to_owned()
}

async fn each_lock_keeps_the_identity_of_its_call(cx: &Context) {
    let (locker, other) = (cx.client().await, cx.client().await);
    let longest = "x".repeat(128);
    let identities = ["a", "b", "it's\\%s@é", "cc", &longest, "d"];
    let acquire = async |identity: &str| locker.with_identity(identity).acquire(identity).await;
    let guards = join_all(identities.map(acquire)).await;

    // The renewals and releases must name the same identity.
    sleep(TTL + SECOND).await;
    for identity in identities {
        assert_eq!(identity_of(&other, identity).await, identity);
    }
    for released in join_all(guards.into_iter().map(|guard| guard.unwrap().release())).await {
        released.unwrap();
    }
    for identity in identities {
        assert_acquirable(&other, identity).await;
    }
}

async fn identity_labels_a_waiter_but_grants_nothing(cx: &Context) {
    let locker = cx.client().await;
    let first = locker.with_identity("request-1");
    let guard = first.acquire("lock").await.unwrap();

    let impatient = first.with_options(LockOptions::new().wait_timeout(SECOND));
    let error = impatient.acquire("lock").await.unwrap_err();
    assert!(error.is_contended(), "{error}");

    let second = locker.with_identity("request-22");
    let mut waiter = pin!(second.acquire("lock"));
    assert_waits(&mut waiter).await;
    guard.release().await.unwrap();
    let _guard = waiter.await.unwrap();
    assert_eq!(identity_of(&locker, "lock").await, "request-22");
}

async fn each_permit_shows_its_own_caller(cx: &Context) {
    let locker = cx.client().await;
    let calls = ["a", "b", "c", "d", "e"].map(async |identity| {
        let permit = locker.with_identity(identity).permit("pool", 2).await.unwrap();
        assert_eq!(identity_of(&locker, permit.resource()).await, identity);
        permit.release().await.unwrap();
    });
    join_all(calls).await;
}

async fn resumed_lock_has_the_identity_of_its_receiver(cx: &Context) {
    let locker = cx.client().await;
    let guard = locker.with_identity("sender").acquire_fenced("lock").await.unwrap();
    let ticket = guard.detach(HOUR).await.unwrap();

    let guard = locker.with_identity("receiver").resume(&ticket).await.unwrap();
    assert_eq!(identity_of(&locker, "lock").await, "receiver");
    guard.release().await.unwrap();
    assert_acquirable(&locker, "lock").await;
}

async fn running_job_has_the_identity_of_its_handle(cx: &Context) {
    let locker = cx.client().await;
    let replica = locker.with_identity("tenant-7");
    let job = async |_: &_, _| pending::<Result<(), RunError>>().await;
    let is_running = async || {
        let run = locker.job("job").await.ok().flatten().and_then(|job| job.last_run);
        run.is_some_and(|run| {
            run.outcome == JobOutcome::Running && run.host.as_deref() == Some("tenant-7")
        })
    };
    tokio::select! {
        _ = replica.schedule("job", Schedule::every(SECOND), job) => panic!("the schedule ended"),
        () = eventually("the run", is_running) => {}
    }
}
