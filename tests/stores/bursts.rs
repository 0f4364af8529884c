//! Bursts of calls on a store of limited capacity, in virtual time.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::RunError;
use tokio::time::sleep;

use crate::{
    limited::{Limited, Shape},
    support::{bursts::Burst, timing::SECS},
};

const SHAPE: Shape = Shape { writers: 1, batch: 1, commit: Duration::from_millis(10), declared: 4 };

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_burst_delays_a_renewal() {
    for burst in Burst::matrix(500) {
        let (store, locker) = Limited::connect(SHAPE).await;
        let report = Box::pin(burst.run(&locker, &store.client().await)).await;

        assert!(report.least_validity > SECS(3), "{burst:?}: {:?}", report.least_validity);
        assert_eq!(report.unexplained_error(), None, "{burst:?}");
        let successes = burst.calls - report.errors.len();
        assert!(successes >= burst.min_successes(), "{burst:?}: {successes}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn burst_of_sets_that_stay_held_loses_no_lock() {
    for are_permits in [false, true] {
        let (_store, locker) = Limited::connect(SHAPE).await;
        let calls = (0..100).map(|n| {
            let locker = locker.clone();
            tokio::spawn(async move {
                if are_permits {
                    return locker.permits(&n.to_string(), 32, 32).await;
                }
                locker.acquire_all((0..32).map(|lock| format!("{n}:{lock}"))).await
            })
        });
        let sets: Vec<_> = join_all(calls).await.into_iter().flat_map(Result::unwrap).collect();

        sleep(SECS(20)).await;
        assert!(!sets.is_empty() && sets.iter().all(|set| !set.is_lost()), "{} sets", sets.len());
    }
}

#[tokio::test(start_paused = true)]
async fn sets_that_the_client_can_renew_do_not_start_over() {
    let (_store, locker) = Limited::connect(SHAPE).await;
    let calls = (0..7).map(async |n| {
        let set = locker.acquire_all((0..64).map(|lock| format!("{n}:{lock}"))).await.unwrap();
        set.run(sleep(SECS(5))).await.unwrap();
    });
    join_all(calls).await;
}

#[tokio::test(start_paused = true)]
async fn free_permits_are_found_beside_busy_workers() {
    // The workers' backlog exceeds the 3 s for which an attempt without a wait may queue.
    let pool = Shape { writers: 2, batch: 1, commit: Duration::from_millis(150), declared: 2 };
    let (_store, locker) = Limited::connect(pool).await;
    let workers = join_all((0..50).map(async |worker| {
        for round in 0..u64::MAX {
            let guard = locker.acquire(&format!("{worker}:{round}")).await.unwrap();
            guard.release().await.ok();
        }
    }));
    // Nested locks share the reserved turns with the searches.
    let workers = locker.run("outer", async |_| Ok::<Vec<()>, RunError>(workers.await));
    let calls = async {
        sleep(SECS(2)).await;
        drop(locker.permit("semaphore", 8).await.unwrap());
        drop(locker.acquire_shared("catalog").await.unwrap());
    };
    tokio::select! {
        _ = workers => unreachable!(),
        () = calls => {}
    }
}
