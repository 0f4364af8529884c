//! A wait for the enclosing lock fails at once, and other waits are unaffected.

use std::{pin::pin, time::Duration};

use futures::FutureExt;
use quorumlock::{AcquireError, LeadError, LockOptions, Locker, Once, RunError, Schedule};
use tokio::time::{Instant, sleep};

use crate::{
    fixture::{backends, new_cluster},
    support::timing::{MINUTE, SECOND},
};

async fn assert_nested<T>(call: impl Future<Output = Result<T, AcquireError>>) {
    let started = Instant::now();
    let error = call.await.err().unwrap();
    assert_eq!(started.elapsed(), Duration::ZERO);
    assert!(error.is_contended() && !error.is_retryable(), "{error}");

    let message = error.to_string();
    assert!(message.contains(r#""x""#) && message.contains("not reentrant"), "{message}");
}

/// Makes every call that waits for the plain lock `x`.
async fn assert_all_nested(locker: &Locker) {
    assert_nested(locker.acquire("x")).await;
    assert_nested(locker.acquire_all(["a", "x"])).await;

    let run = locker.run("x", async |_| Ok::<_, RunError>(())).map(|result| match result {
        Err(RunError::Acquire(error)) => Err::<(), _>(error),
        other => panic!("{other:?}"),
    });
    assert_nested(run).await;

    let lead = locker.lead_with("x", async |_| ()).map(|result| match result {
        Err(LeadError::Acquire(error)) => Err::<(), _>(error),
        other => panic!("{other:?}"),
    });
    assert_nested(lead).await;
}

#[tokio::test(start_paused = true)]
async fn nested_waits_fail_at_once() {
    for locker in backends().await {
        let under_another = async |_: &_| {
            assert_all_nested(&locker).await;
            Ok::<_, RunError>(())
        };
        locker.run("x", async |_| locker.run("y", under_another).await).await.unwrap();
        locker.lead_with("x", async |_| assert_all_nested(&locker).await).await.unwrap();
        locker.acquire("x").await.unwrap().run(assert_all_nested(&locker)).await.unwrap();

        let set = locker.acquire_all(["w", "x"]).await.unwrap();
        set.run(assert_all_nested(&locker)).await.unwrap();
        set.release().await.unwrap();

        let job = locker.once("x", MINUTE, async |_| {
            assert_all_nested(&locker).await;
            Ok::<_, !>(())
        });
        assert_eq!(job.await, Ok(Once::Ran(())));
    }
}

#[tokio::test(start_paused = true)]
async fn nested_schedule_fails_at_its_first_run() {
    for locker in backends().await {
        let job = async |_: &_, _| Ok::<_, !>(());
        let schedule = locker.schedule("x", Schedule::every(SECOND), job);
        let guard = locker.acquire("x").await.unwrap();
        let error = guard.run(schedule).await.unwrap().unwrap_err();
        assert!(error.to_string().contains("not reentrant"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn reader_is_not_upgraded_and_writer_is_not_reentered() {
    for locker in backends().await {
        let reader = locker.acquire_shared("x").await.unwrap();
        let error = reader.run(locker.acquire_fenced("x")).await.unwrap().unwrap_err();
        assert!(
            !error.is_retryable() && error.to_string().contains("cannot become a writer"),
            "{error}"
        );
        reader.run(locker.acquire_shared("x")).await.unwrap().unwrap().release().await.unwrap();
        reader.release().await.unwrap();

        let writer = locker.acquire_fenced("x").await.unwrap();
        writer.run(assert_nested(locker.acquire_fenced("x"))).await.unwrap();
        writer.run(assert_nested(locker.acquire_shared("x"))).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn nested_refusal_yields_once() {
    let locker = Locker::open("memory://").await.unwrap();
    let guard = locker.acquire("x").await.unwrap();
    let poll_twice = async {
        let mut acquire = pin!(locker.acquire("x"));
        assert!(acquire.as_mut().now_or_never().is_none());
        assert!(acquire.now_or_never().unwrap().is_err());
    };
    guard.run(poll_twice).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn siblings_spawned_tasks_permits_and_tries_are_not_nested() {
    for locker in backends().await {
        let work = || {
            locker.run("x", async |_| {
                sleep(SECOND).await;
                Ok::<_, RunError>(())
            })
        };
        assert_eq!(tokio::join!(work(), work()), (Ok(()), Ok(())));

        let spawned = locker.run("x", async |_| {
            assert!(locker.try_acquire("x").await.unwrap_err().is_retryable());
            let no_wait = locker.with_options(LockOptions::new().wait_timeout(Duration::ZERO));
            assert!(no_wait.acquire("x").await.unwrap_err().is_retryable());
            assert_eq!(locker.try_run("x", async |_| Ok::<_, RunError>(())).await, Ok(None));

            let locker = locker.clone();
            let task = tokio::spawn(async move { locker.acquire("x").await.map(drop) });
            sleep(SECOND).await;
            Ok::<_, RunError>(task)
        });
        spawned.await.unwrap().await.unwrap().unwrap();

        let permit = locker.permit("pool", 2).await.unwrap();
        let _second = permit.run(locker.permit("pool", 2)).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn local_task_that_the_work_drives_is_not_nested() {
    let locker = Locker::open("memory://").await.unwrap();
    let local = tokio::task::LocalSet::new();
    let guard = locker.acquire("x").await.unwrap();
    let task = local.spawn_local(async move { locker.acquire("x").await.map(drop) });
    guard.run(local.run_until(sleep(SECOND))).await.unwrap();
    drop(guard);
    local.run_until(task).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn timeout_names_the_holder() {
    let cluster = new_cluster(3);
    let store = quorumlock::store::MemoryStore::new();
    for uses_store in [false, true] {
        let connect = async |identity: &str| {
            let builder = Locker::builder().sim(&cluster).identity(identity).wait_timeout(SECOND);
            let builder =
                if uses_store { builder.store(store.clone()) } else { builder.new_fleet() };
            builder.connect().await.unwrap()
        };
        let holder = connect("pod-7").await;
        let waiter = connect("pod-8").await;
        let _guards =
            (holder.acquire("x").await.unwrap(), holder.acquire_fenced("y").await.unwrap());

        let errors = [
            waiter.acquire("x").await.unwrap_err(),
            waiter.acquire_all(["a", "x"]).await.unwrap_err(),
            waiter.acquire_fenced("y").await.unwrap_err(),
            waiter.acquire_shared("y").await.unwrap_err(),
        ];
        for error in errors {
            assert!(error.is_retryable() && error.to_string().contains("held by pod-7"), "{error}");
        }
        let own = holder.acquire("x").await.unwrap_err();
        assert!(own.to_string().contains("held by this client"), "{own}");
    }
}
