//! Stuck work leaves a message, and healthy work leaves none.

use std::future::pending;

use quorumlock::{AcquireError, Locker, Schedule, store::MemoryStore};
use tokio::{
    runtime::Builder,
    time::{sleep, timeout},
};

use crate::{
    fixture::{connect, connect_in, delete, new_cluster, new_fleet, pass, process},
    logs::Logs,
    support::timing::{MINUTE, MS, SECS},
};

#[tokio::test(start_paused = true)]
async fn waiter_learns_the_age_of_the_holder() {
    let cluster = new_cluster(1);
    let store = MemoryStore::new();
    let on_store =
        async || Locker::builder().sim(&cluster).store(store.clone()).connect().await.unwrap();
    for (holder, other) in
        [(connect(&cluster).await, connect(&cluster).await), (on_store().await, on_store().await)]
    {
        let _guard = holder.acquire("r").await.unwrap();
        let errors = async || {
            let (local, remote) = tokio::join!(holder.acquire("r"), other.acquire("r"));
            [local, remote].map(|result| result.unwrap_err().to_string())
        };
        for error in errors().await {
            assert!(error.contains(" s ago") && error.ends_with("raise wait_timeout"), "{error}");
        }

        sleep(2 * MINUTE + SECS(10)).await;
        for error in errors().await {
            assert!(error.contains("3 min ago") && !error.contains("wait_timeout"), "{error}");
            assert!(
                ["stuck", "revoke", "max_hold"].iter().all(|word| error.contains(word)),
                "{error}"
            );
        }
    }
}

/// Pauses `acquire` until the locks that it has so far expire, while another client holds `blocker`.
/// Later, deletes `received`, which is one of the locks that the call returns.
async fn check_only_received_locks_are_lost<G>(
    blocker: &str,
    received: &str,
    acquire: impl AsyncFnOnce(&Locker) -> Result<G, AcquireError>,
) {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let losses = || logs.take().into_iter().filter(|line| line.contains("lock lost")).count();
    let cluster = new_cluster(3);
    let (process, locker) = process(&cluster).await;
    let blocker = connect(&cluster).await.acquire(blocker).await.unwrap();

    let (guard, ()) = tokio::join!(process.run(acquire(&locker)), async {
        pass(MS(3)).await;
        process.pause();
        sleep(SECS(11)).await;
        drop(blocker);
        process.resume();
    });
    let _guard = guard.unwrap().unwrap();
    assert_eq!(losses(), 0, "{received}");

    sleep(SECS(1)).await;
    let (name, _) = locker.holders_with_prefix(received).await.unwrap().remove(0);
    delete(&cluster, &name);
    sleep(SECS(11)).await;
    assert_eq!(losses(), 1, "{received}");
}

#[tokio::test(start_paused = true)]
async fn only_locks_that_a_caller_has_received_are_reported_as_lost() {
    check_only_received_locks_are_lost("r#2", "r#1", async |locker| {
        locker.permits("r", 2, 2).await
    })
    .await;
    check_only_received_locks_are_lost("b", "a", async |locker| {
        locker.acquire_all(["a", "b"]).await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn waiter_for_a_permit_learns_how_to_find_a_stuck_holder() {
    let locker = connect(&new_cluster(1)).await;
    let _guard = locker.permit("p", 1).await.unwrap();
    let error = locker.permit("p", 1).await.unwrap_err();
    assert!(error.to_string().contains("if a holder is stuck"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn job_that_blocks_its_task_still_warns() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let locker = Locker::open("memory://").await.unwrap();
    let hang = async |_: &_, _| pending::<Result<(), String>>().await;
    let mut scheduler = Box::pin(locker.schedule("job", Schedule::every(SECS(20)), hang));
    while locker.holder("job").await.unwrap().is_none() {
        timeout(SECS(1), &mut scheduler).await.unwrap_err();
    }
    timeout(SECS(1), &mut scheduler).await.unwrap_err();

    // The scheduler is no longer polled.
    sleep(MINUTE).await;
    assert!(logs.take().iter().any(|line| line.contains("has outlasted")));
}

#[test]
fn exit_is_silent_if_only_a_minority_misses_a_release() {
    for (frozen, warnings) in [(1, 0), (2, 1)] {
        let logs = Logs::default();
        let _capture = logs.capture_warnings();
        Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(
            async {
                let cluster = new_cluster(3);
                let guard = connect(&cluster).await.acquire("r").await.unwrap();
                (0..frozen).for_each(|node| cluster.freeze(node));
                guard.release().await.ok();
            },
        );
        assert_eq!(logs.take().iter().filter(|line| line.contains("shutdown()")).count(), warnings);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn swapped_node_names_are_reported_until_their_client_stops() {
    let cluster = new_cluster(3);
    let correct =
        connect_in(&cluster.client().with_list(&[("a", 0), ("b", 1), ("c", 2)]), new_fleet()).await;
    let mistaken = cluster.client().with_list(&[("a", 1), ("b", 0), ("c", 2)]);
    let _mistaken = Locker::builder().sim_client(&mistaken).connect_lazy().unwrap();
    sleep(SECS(6)).await;
    let error = correct.acquire("r").await.unwrap_err().to_string();
    assert!(error.contains("named_nodes") && !error.contains("in a restart"), "{error}");

    mistaken.kill();
    correct.acquire("r").await.unwrap().release().await.unwrap();

    sleep(SECS(5)).await;
    cluster.crash(0);
    cluster.restart(0);
    sleep(SECS(2)).await;
    assert!(correct.nodes()[0].state.to_string().contains("in a restart"));
}
