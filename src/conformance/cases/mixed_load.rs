//! Semaphores and readers under long holds, frozen waiters and zero timeouts.

use std::{sync::mpsc, thread, time::Duration};

use futures::future::{join_all, try_join_all};
use tokio::time::timeout;

use crate::{
    LockGuard, LockOptions, Locker,
    conformance::{
        context::{Context, LIMIT, LONG_TTL, SECOND, assert_acquirable, eventually},
        runner::{Case, cases},
    },
};

pub(super) const CASES: &[Case] = cases![
    frozen_waiter_blocks_no_permit_for_its_ttl,
    concurrent_tries_take_every_free_permit,
    workers_find_the_permits_that_are_not_held_for_long,
    readers_and_writers_need_no_timeout,
    many_readers_enter_and_errors_name_them,
];

fn without_waiting(locker: &Locker) -> Locker {
    locker.with_options(LockOptions::new().wait_timeout(Duration::ZERO))
}

/// A released permit can be handed to a waiter that is frozen. Another client must then get the
/// permit without waiting for that waiter's long TTL.
async fn frozen_waiter_blocks_no_permit_for_its_ttl(cx: &Context) {
    // This case needs real time. The simulator has its own tests that pause a client.
    if cx.has_virtual_time {
        return;
    }
    let (a, b) = cx.long_ttl_pair().await;
    let held = a.permit("pool", 1).await.unwrap();

    // The waiter has its own thread and runtime. `freeze` blocks that thread until `_thaw` is
    // dropped at the end of the case.
    let builder = cx.long_ttl_builder();
    let (freeze, freeze_requested) = tokio::sync::oneshot::channel::<()>();
    let (_thaw, thaw_requested) = mpsc::channel::<()>();
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let locker = builder.connect().await.unwrap();
            let block_thread_on_request = async {
                freeze_requested.await.ok();
                thaw_requested.recv().ok();
            };
            tokio::select! {
                _ = locker.permit("pool", 1) => {}
                () = block_thread_on_request => {}
            }
        });
    });

    // Freeze the waiter once it has queued for `pool#1`, the lock of the only permit.
    let waiters = async || a.holders_of(["pool#1"]).await.ok()?.pop()?.1.waiters();
    eventually("the waiter", async || waiters().await.is_some_and(|count| count > 0)).await;
    freeze.send(()).unwrap();
    tokio::time::sleep(SECOND / 10).await;

    held.release().await.unwrap();
    let permit = timeout(LIMIT, b.permit("pool", 1)).await.unwrap().unwrap();
    assert!(permit.remaining() > LONG_TTL / 2, "{permit:?}");

    // On some backends, `b` waited with a brief TTL. Its permit must outlast that TTL.
    tokio::time::sleep(4 * SECOND).await;
    permit.release().await.unwrap();
}

async fn concurrent_tries_take_every_free_permit(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let tries = [&a, &b].repeat(50).into_iter().map(|locker| locker.try_permit("pool", 100));
    let _permits = try_join_all(tries).await.unwrap();
    let error = a.try_permit("pool", 100).await.unwrap_err();
    assert!(error.is_contended() && error.to_string().contains("all 100 permits"), "{error}");
}

async fn workers_find_the_permits_that_are_not_held_for_long(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let _long = try_join_all((0..30).map(|_| a.permit("pool", 32))).await.unwrap();
    join_all((0..4).map(async |worker| {
        for _ in 0..10 {
            let permit = b.permit("pool", 32).await.unwrap();
            tokio::time::sleep(SECOND / 200 * worker).await;
            permit.release().await.unwrap();
        }
    }))
    .await;
}

async fn readers_and_writers_need_no_timeout(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let a = without_waiting(&a);
    let b = without_waiting(&b);
    let _readers =
        try_join_all([&a, &b].repeat(4).into_iter().map(|locker| locker.acquire_shared("read")))
            .await
            .unwrap();
    assert!(a.acquire_fenced("read").await.unwrap_err().is_contended());
    let names: Vec<String> = (0..5).map(|index| format!("written{index}")).collect();
    let _writers = try_join_all(names.iter().map(|name| a.acquire_fenced(name))).await.unwrap();
    assert!(b.acquire_shared("written0").await.unwrap_err().is_contended());
}

async fn many_readers_enter_and_errors_name_them(cx: &Context) {
    /// The most readers that every backend admits.
    const READERS: usize = 64;

    let (a, b) = cx.long_ttl_pair().await;
    let a = a.with_identity("pod-7");
    let readers = try_join_all((0..READERS).map(|_| a.acquire_shared("lock"))).await.unwrap();
    assert_eq!(b.holders_of(["lock"]).await.unwrap().len(), READERS);

    // The error omits the holder if a slow server delays its read.
    for (locker, cause) in
        [(&a, "readers, including this client"), (&b, "readers, including pod-7")]
    {
        let impatient = locker.with_options(LockOptions::new().wait_timeout(SECOND / 2));
        eventually(cause, async || {
            impatient.acquire("lock").await.unwrap_err().to_string().contains(cause)
        })
        .await;
    }

    try_join_all(readers.into_iter().map(LockGuard::release)).await.unwrap();
    assert_acquirable(&b, "lock").await;
}
