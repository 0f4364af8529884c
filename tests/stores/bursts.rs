//! Bursts of calls on a store of limited capacity, in virtual time.

use std::time::Duration;

use futures::future::{join, join_all};
use quorumlock::{FencedGuard, LockOptions, Schedule};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    limited::{Limited, Shape},
    support::{
        bursts::Burst,
        load::{Call, Load},
        timing::{HOUR, MS, SECS},
    },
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
        let calls = (0..400).map(|n| {
            let locker = locker.clone();
            tokio::spawn(async move {
                if are_permits {
                    return locker.permits(&n.to_string(), 8, 8).await;
                }
                locker.acquire_all((0..8).map(|lock| format!("{n}:{lock}"))).await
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
        for round in 0.. {
            let guard = locker.acquire(&format!("{worker}:{round}")).await.unwrap();
            guard.release().await.ok();
        }
    }));
    let calls = async {
        sleep(SECS(2)).await;
        drop(locker.permit("semaphore", 8).await.unwrap());
        drop(locker.read("catalog").await.unwrap());
    };
    tokio::select! {
        _ = workers => unreachable!(),
        () = calls => {}
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_starves_no_other_call() {
    let (_store, locker) = Limited::connect(SHAPE).await;
    let ticket = locker.acquire("detached").await.unwrap().detach(HOUR).await.unwrap();
    let mut load = Load::new(vec![locker.clone()], Call::Run, HOUR).await;
    load.offer(200, 5).await;

    let others = async {
        assert!(locker.holder("detached").await.unwrap().is_some());
        drop(locker.resume(&ticket).await.unwrap());

        let (sender, mut runs) = tokio::sync::mpsc::unbounded_channel();
        let job = async |_: &FencedGuard, _| sender.send(());
        tokio::select! {
            _ = locker.schedule("job", Schedule::every(SECS(2)), job) => panic!("the job ended"),
            _ = runs.recv() => {}
        }
    };
    join(load.offer(200, 10), timeout(SECS(10), others)).await.1.unwrap();
}

#[tokio::test(start_paused = true)]
async fn callers_with_a_timeout_get_most_of_the_capacity() {
    let (_store, locker) = Limited::connect(SHAPE).await;
    let mut load = Load::new(vec![locker], Call::Run, SECS(1)).await;
    // A call acquires and releases its lock.
    let capacity = SHAPE.writes_per_second() / 2;

    load.offer(150, 5).await;
    let served = load.offer(150, 10).await.successes / 10;
    assert!(served >= capacity * 6 / 10, "{served} of {capacity}");
    assert_eq!(load.lost_locks(), 0);
}

#[tokio::test(start_paused = true)]
async fn calls_on_a_stalled_store_end_after_one_timeout() {
    // Calls beyond the store's concurrency also wait once for a slot.
    for (declared, limit) in [(64, SECS(4)), (2, SECS(7))] {
        let (store, locker) = Limited::connect(Shape { declared, ..SHAPE }).await;
        store.disk().stalled_until = Instant::now() + HOUR;
        let locker = locker.with_options(LockOptions::new().wait_timeout(SECS(1)));
        let calls = (0..20).map(async |number| {
            sleep(MS(10 * number)).await;
            locker.acquire(&number.to_string()).await.unwrap_err()
        });
        timeout(limit, join_all(calls)).await.unwrap();
    }
}
