//! Inspection, administration and shutdown.

use std::pin::pin;

use futures::{FutureExt, future::join_all};
use tokio::time::sleep;

use crate::{
    AcquireError, NodeState, Once,
    conformance::{
        context::{
            Context, HOUR, SECOND, TTL, assert_acquirable, assert_contended, assert_waits, connect,
            eventually,
        },
        runner::{Case, cases},
    },
};

pub(super) const CASES: &[Case] = cases![
    inspector_counts_waiters_but_cannot_acquire,
    holders_are_reported_without_waiters,
    holder_has_an_age_that_grows,
    force_release_frees_the_lock,
    force_release_spares_a_later_holder_with_the_same_identity,
    completions_can_be_listed_and_deleted,
    healthy_nodes_are_ready_and_reachable,
    shutdown_releases_locks_and_fails_waiters,
    shutdown_releases_acquisitions_that_are_no_longer_polled,
];

async fn holders_are_reported_without_waiters(cx: &Context) {
    let a = connect(cx.builder().identity("pod-a")).await;
    let b = connect(cx.builder().identity("pod-b")).await;
    assert_eq!(b.holder("x").await, Ok(None));
    let y = b.acquire("y").await.unwrap();
    let _x = a.acquire("x").await.unwrap();
    let mut waiter = pin!(b.acquire("x"));
    assert_waits(&mut waiter).await;

    let holder = b.holder("x").await.unwrap().unwrap();
    assert_eq!(holder.identity(), "pod-a");
    assert!(!holder.remaining().is_zero() && holder.remaining() <= TTL, "{holder:?}");
    let all = a.holders().await.unwrap();
    let all: Vec<(&str, &str)> =
        all.iter().map(|(name, holder)| (&**name, holder.identity())).collect();
    assert_eq!(all, [("x", "pod-a"), ("y", "pod-b")]);
    y.release().await.unwrap();
    assert_eq!(a.holder("y").await, Ok(None));
}

async fn holder_has_an_age_that_grows(cx: &Context) {
    let (a, b) = cx.pair().await;
    let _guard = a.acquire("lock").await.unwrap();

    let listed = b.holders().await.unwrap()[0].1.requested_ago().expect("an age");
    assert!(listed < HOUR, "{listed:?}");
    let age = async || b.holder("lock").await.unwrap().unwrap().requested_ago();
    eventually("a greater age", async || age().await > Some(listed)).await;
}

async fn force_release_frees_the_lock(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let guard = a.acquire("lock").await.unwrap();
    let holder = b.holder("lock").await.unwrap().unwrap();
    let nodes = b.force_release("lock", &holder).await.unwrap();
    assert!(nodes.done() > 0, "{nodes}");
    let next = b.acquire("lock").await.unwrap();
    assert!(guard.release().await.unwrap_err().is_lost());
    next.release().await.unwrap();
}

async fn force_release_spares_a_later_holder_with_the_same_identity(cx: &Context) {
    let (a, b) = cx.pair().await;
    let first = a.acquire("lock").await.unwrap();
    let stale = b.holder("lock").await.unwrap().unwrap();
    first.release().await.unwrap();
    let second = a.acquire("lock").await.unwrap();
    // A slow minority may not have executed the first release yet.
    assert!(b.force_release("lock", &stale).await.unwrap().done() <= cx.nodes / 2);
    assert_eq!(b.holder("lock").await.unwrap().unwrap().identity(), stale.identity());
    assert_contended(&b, "lock").await;
    second.release().await.unwrap();
}

async fn completions_can_be_listed_and_deleted(cx: &Context) {
    let (a, b) = cx.pair().await;
    let run = async |key: &str| a.once(key, HOUR, async |_| Ok::<(), ()>(())).await.unwrap();
    for key in ["job/*", "job"] {
        assert_eq!(run(key).await, Once::Ran(()));
    }
    assert_eq!(b.completions().await.unwrap(), ["job", "job/*"]);
    assert_eq!(b.holders().await, Ok(vec![]));
    assert_eq!(b.delete_completion("job").await, Ok(true));
    assert_eq!(b.delete_completion("job").await, Ok(false));
    assert_eq!(b.completions().await.unwrap(), ["job/*"]);
    assert_eq!(run("job").await, Once::Ran(()));
    assert_eq!(run("job/*").await, Once::AlreadyRan);
}

async fn healthy_nodes_are_ready_and_reachable(cx: &Context) {
    let locker = cx.client().await;
    locker.wait_until_ready().await.unwrap();
    assert!(locker.is_ready());
    assert_eq!(locker.nodes().len(), cx.nodes);
    let diagnoses = locker.diagnose().await;
    assert_eq!(diagnoses.len(), cx.nodes);
    for diagnosis in diagnoses {
        // Advice on persistence and clocks depends on the servers' configuration and load.
        assert!(!diagnosis.problems.concat().contains("cannot be reached"), "{diagnosis:?}");
        assert!(diagnosis.missing_permissions.is_empty(), "{diagnosis:?}");
    }
}

async fn shutdown_releases_locks_and_fails_waiters(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let ours = a.acquire("ours").await.unwrap();
    let theirs = b.acquire("theirs").await.unwrap();
    let mut waiter = pin!(a.acquire("theirs"));
    assert_waits(&mut waiter).await;

    let (drained, result) = tokio::join!(a.shutdown(), waiter);
    assert_eq!(drained.unanswered, []);
    assert_eq!(result.unwrap_err(), AcquireError::ShutDown);
    assert!(ours.is_lost() && ours.lost_token().is_cancelled());
    assert_eq!(a.acquire("new").await.unwrap_err(), AcquireError::ShutDown);
    assert_eq!(a.holder("ours").await, Err(AcquireError::ShutDown));
    assert_eq!(a.holders().await, Err(AcquireError::ShutDown));
    assert!(!a.is_ready());
    assert!(a.nodes().iter().all(|node| node.state == NodeState::ShutDown), "{a:?}");
    a.shutdown().await;

    theirs.release().await.unwrap();
    assert_acquirable(&b, "ours").await;
    assert_acquirable(&b, "theirs").await;
}

/// Client `a` queues for locks that `b` holds, and stops polling those calls. `b` then releases all
/// but one of the locks. The shutdown of `a` must leave neither a lock nor a queue entry behind.
async fn shutdown_releases_acquisitions_that_are_no_longer_polled(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let blockers = (
        b.acquire_all(["lock", "job", "all-2"]).await.unwrap(),
        b.permit("permit", 1).await.unwrap(),
        // These two locks are named after the call of `a` that they block.
        b.acquire_fenced("read").await.unwrap(),
        b.acquire_shared("write").await.unwrap(),
    );
    let _held = b.acquire("queued").await.unwrap();

    let mut calls = pin!(join_all([
        a.acquire("lock").map(drop).boxed_local(),
        a.acquire("queued").map(drop).boxed_local(),
        a.run("job", async |_| Ok::<(), crate::RunError>(())).map(drop).boxed_local(),
        a.acquire_all(["all-1", "all-2"]).map(drop).boxed_local(),
        a.permit("permit", 1).map(drop).boxed_local(),
        a.acquire_shared("read").map(drop).boxed_local(),
        a.acquire_fenced("write").map(drop).boxed_local(),
    ]));
    assert_waits(&mut calls).await;
    // Also leave a request for a free lock in flight, by polling it only once.
    let mut free = pin!(a.try_acquire("free"));
    // If this thread is preempted, one poll can complete the call.
    let is_pending = (&mut free).now_or_never().is_none();

    drop(blockers);
    // Lets the servers hand the locks off.
    sleep(SECOND).await;

    assert_eq!(a.shutdown().await.unanswered, []);
    assert_eq!(b.holders_of(["queued"]).await.unwrap()[0].1.waiters(), Some(0));
    b.acquire_all(["lock", "job", "all-1", "all-2", "free"]).await.map(drop).unwrap();
    b.permit("permit", 1).await.map(drop).unwrap();
    for name in ["read", "write"] {
        b.acquire_fenced(name).await.map(drop).unwrap();
    }
    if is_pending {
        assert_eq!(free.await.unwrap_err(), AcquireError::ShutDown);
    }
}

async fn inspector_counts_waiters_but_cannot_acquire(cx: &Context) {
    let locker = connect(cx.builder()).await;
    let other = connect(cx.builder()).await;
    let _guard = locker.acquire("a").await.unwrap();
    let inspector = connect(cx.builder().inspect_only()).await;
    assert!(inspector.acquire("b").await.unwrap_err().to_string().contains("inspect_only"));
    let waiters = async || inspector.holders_of(["b", "a"]).await.unwrap()[0].1.waiters();
    assert_eq!(waiters().await, Some(0));
    let counted = eventually("one waiter", async || waiters().await == Some(1));
    tokio::select! {
        result = other.acquire("a") => panic!("the waiter was not counted: {result:?}"),
        () = counted => {}
    }
}
