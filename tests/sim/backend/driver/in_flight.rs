//! The limit on requests in flight, and how callers share it.

use futures::{StreamExt, future::join_all, stream};
use quorumlock::{LockGuard, Locker};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{
        KEY, connect, impatient, new_cluster, new_fleet, process_with, set_round_trip, timed,
    },
    support::timing::MS,
};

#[tokio::test(start_paused = true)]
async fn try_beyond_the_in_flight_limit_waits_for_its_turn() {
    let cluster = new_cluster(3);
    let (process, locker) = process_with(&cluster, new_fleet().max_in_flight(4)).await;
    set_round_trip(&cluster, &process, 20);

    // Attempts use half of the limit.
    let tries = ["a", "b", "c", "d"].map(async |name| timed(locker.try_acquire(name)).await);
    let tries = join_all(tries).await;
    assert!(tries.iter().all(|(result, _)| result.is_ok()));
    let took: Vec<_> = tries.iter().map(|(_, took)| *took).collect();
    assert_eq!(took, [MS(20), MS(20), MS(40), MS(40)]);
}

#[tokio::test(start_paused = true)]
async fn waiters_beyond_the_capacity_leave_room_for_other_callers() {
    let cluster = new_cluster(1);
    let holder = connect(&cluster).await;
    let (process, locker) = process_with(&cluster, new_fleet().max_in_flight(8)).await;
    set_round_trip(&cluster, &process, 40);
    let acquire_all = async |locker: &Locker| -> Vec<LockGuard> {
        join_all((0..200).map(async |n| locker.acquire(&format!("r{n}")).await.unwrap())).await
    };
    let held = acquire_all(&holder).await;
    tokio::join!(acquire_all(&locker), async {
        for _ in 0..200 {
            drop(locker.try_acquire("other").await.unwrap());
        }
        drop(held);
    });
}

#[tokio::test(start_paused = true)]
async fn callers_of_one_lock_leave_room_for_another_lock() {
    for wait_ms in [0, 30_000] {
        let cluster = new_cluster(3);
        let builder = new_fleet().max_in_flight(16).wait_timeout(MS(wait_ms));
        let (_, locker) = process_with(&cluster, builder).await;
        let load = join_all((0..50).map(async |_| locker.acquire("r").await.map(drop)));
        let (load, other) = futures::future::join(load, locker.try_acquire("other")).await;
        assert!(other.is_ok(), "{other:?}");
        assert!(wait_ms == 0 || load.iter().all(Result::is_ok), "{load:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_is_sent_while_acquires_fill_the_capacity() {
    let cluster = new_cluster(1);
    let (process, locker) = process_with(&cluster, impatient().max_in_flight(1)).await;
    let guard = locker.acquire("r").await.unwrap();
    set_round_trip(&cluster, &process, 150);
    sleep(MS(3_250)).await;
    join_all(["a", "b"].map(|name| locker.try_acquire(name))).await;
    timeout(MS(1_000), guard.at_risk()).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn release_is_sent_while_acquires_fill_the_capacity() {
    let cluster = new_cluster(1);
    let (process, locker) = process_with(&cluster, impatient().max_in_flight(1)).await;
    let guard = locker.acquire("r").await.unwrap();
    set_round_trip(&cluster, &process, 150);
    let load = join_all(["a", "b"].map(|name| locker.try_acquire(name)));
    futures::future::join(load, guard.release()).await.1.unwrap();
}

#[tokio::test(start_paused = true)]
async fn failing_and_expiring_waiters_do_not_flood_a_node() {
    for crashed in [0, 2] {
        let cluster = new_cluster(3);
        let builder = new_fleet().max_in_flight(16).wait_timeout(MS(100));
        let (process, locker) = process_with(&cluster, builder).await;
        (0..crashed).for_each(|node| cluster.crash(node));
        sleep(MS(10)).await;
        set_round_trip(&cluster, &process, 10);
        let burst = join_all((0..200).map(async |n| locker.acquire(&format!("r{n}")).await));
        tokio::join!(burst, async {
            for _ in 0..120 {
                assert!(
                    locker.nodes()[2].in_flight < 16,
                    "{crashed} crashed, at {:?}",
                    cluster.now()
                );
                sleep(MS(1)).await;
            }
        });
    }
}

#[tokio::test(start_paused = true)]
async fn futures_that_are_not_polled_do_not_block_other_acquisitions() {
    let cluster = new_cluster(1);
    let (_, locker) = process_with(&cluster, new_fleet().max_in_flight(16)).await;
    let acquire = async |n: usize| locker.acquire(&format!("r{n}")).await.unwrap();
    let mut guards = stream::iter(0..50).map(acquire).buffer_unordered(20);
    while let Some(_guard) = guards.next().await {
        drop(timeout(MS(50), acquire(99)).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_that_poll_together_leave_room_for_other_callers() {
    let cluster = new_cluster(1);
    let (process, locker) = process_with(&cluster, new_fleet().max_in_flight(16)).await;
    set_round_trip(&cluster, &process, 20);
    // All waiters poll when these keys expire.
    let waiters = join_all((0..100).map(async |n| {
        cluster.set_key(0, &format!("{KEY}{n}"), Some("another"), Some(MS(1_000)));
        locker.acquire(&format!("r{n}")).await.unwrap()
    }));
    tokio::join!(waiters, async {
        for _ in 0..1_500 {
            assert!(locker.nodes()[0].in_flight < 16);
            sleep(MS(1)).await;
        }
    });
}
