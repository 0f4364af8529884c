//! Many simultaneous calls of one client.

use futures::{
    FutureExt,
    future::{join, join_all},
};
use quorumlock::{LockOptions, sim::LinkFaults};
use tokio::time::sleep;

use crate::{
    fixture::{
        ANOTHER, KEY, connect, hold_on_two, new_cluster, new_fleet, pass, process, process_with,
        set_round_trip, succeed, timed,
    },
    support::{
        bursts::{Burst, Call, Names},
        timing::{HOUR, MS, SECS},
    },
};

/// Scales the client's limit and its link down, so that a few hundred calls overload them.
async fn check(burst: Burst) {
    let cluster = new_cluster(3);
    let other = connect(&cluster).await;
    let (process, locker) = process_with(&cluster, new_fleet().max_in_flight(32)).await;
    process.limit_upload(300_000);

    let report = Box::pin(burst.run(&locker, &other)).await;
    assert!(report.least_validity > SECS(6), "{burst:?}: {:?}", report.least_validity);
    let may_fail = matches!(burst.call, Call::TryAcquire | Call::TryPermit);
    let error = if may_fail { report.unexplained_error() } else { report.errors.first() };
    assert_eq!(error, None, "{burst:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_burst_fails_or_delays_a_renewal() {
    for burst in Burst::matrix(800) {
        check(burst).await;
    }
}

#[tokio::test(start_paused = true)]
async fn stampede_on_a_held_lock_is_served() {
    for call in [Call::TryRun, Call::Holder] {
        check(Burst { call, names: Names::Held, calls: 800 }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn burst_of_detaches_and_resumptions_keeps_every_lock() {
    let cluster = new_cluster(3);
    let (_, locker) = process_with(&cluster, new_fleet().max_in_flight(16)).await;
    let guards =
        join_all((0..50).map(async |n| locker.acquire(&format!("r{n}")).await.unwrap())).await;

    let tickets =
        join_all(guards.into_iter().map(async |guard| guard.detach(HOUR).await.unwrap())).await;
    let impatient = locker.with_options(LockOptions::new().wait_timeout(MS(0)));
    for resumed in join_all(tickets.iter().map(|ticket| impatient.resume(ticket))).await {
        assert!(!resumed.unwrap().is_lost());
    }
}

#[tokio::test(start_paused = true)]
async fn burst_on_new_semaphores_leaves_room_for_other_calls() {
    let cluster = new_cluster(1);
    let (process, locker) = process_with(&cluster, new_fleet().max_in_flight(16)).await;
    set_round_trip(&cluster, &process, 20);

    let before = cluster.operations();
    let burst =
        join_all((0..200).map(async |n| drop(locker.permit(&format!("s{n}"), 64).await.unwrap())));
    // Only the first search of each semaphore is unlimited. These calls overlap, so they miss no later one.
    let others = join_all((0..50).map(async |n| {
        sleep(MS(50 + 9 * n)).await;
        drop(locker.try_acquire(&format!("other{n}")).await.unwrap());
    }));
    tokio::join!(burst, others);
    let operations = cluster.operations() - before;
    assert!(operations < 200 * 4, "{operations}");
}

#[tokio::test(start_paused = true)]
async fn waiters_for_full_semaphores_do_not_delay_a_free_one() {
    let cluster = new_cluster(1);
    let (process, locker) = process_with(&cluster, new_fleet().max_in_flight(16)).await;
    set_round_trip(&cluster, &process, 40);
    let waiters = join_all((0..200).map(async |n| {
        cluster.set_key(0, &format!("{KEY}{n}#1"), ANOTHER, Some(HOUR));
        locker.permit(&format!("r{n}"), 1).await
    }));
    let newcomers = async {
        // The waiters' own first searches end.
        sleep(SECS(8)).await;
        for _ in 0..20 {
            sleep(MS(300)).await;
            let (permit, took) = timed(locker.permit("free", 1)).await;
            assert!(permit.is_ok() && took <= MS(125), "{permit:?} after {took:?}");
        }
    };
    tokio::select! {
        _ = waiters => panic!("the waiters gave up"),
        () = newcomers => {}
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_for_a_permit_does_not_queue_for_every_slot_in_an_outage() {
    let cluster = new_cluster(3);
    let locker = connect(&cluster).await;
    (0..2).for_each(|node| cluster.crash(node));
    let before = cluster.operations();
    let waiter = locker.with_options(LockOptions::new().wait_timeout(SECS(3)));
    waiter.permit("s", 64).await.unwrap_err();
    let operations = cluster.operations() - before;
    assert!(operations < 200, "{operations}");
}

#[tokio::test(start_paused = true)]
async fn try_run_does_not_skip_a_free_lock_beside_an_overloaded_node() {
    let cluster = new_cluster(3);
    let (process, locker) = process_with(&cluster, new_fleet().max_in_flight(4)).await;
    cluster.set_key(0, KEY, ANOTHER, Some(HOUR));
    process.set_link(2, LinkFaults::latency(75, 75));
    // The other nodes grant these at once, while their requests to node 2 stay in flight.
    let load = async {
        for n in 0..2_000 {
            locker.try_acquire(&format!("load{n}")).await.ok();
        }
    };
    let work = async {
        pass(MS(20)).await;
        locker.try_run("r", succeed).await
    };
    assert_eq!(join(load, work).await.1, Ok(Some(7)));
}

#[tokio::test(start_paused = true)]
async fn try_run_skips_beside_a_holder_that_a_failed_node_hides() {
    let cluster = new_cluster(3);
    let (holder, (_, locker)) = (connect(&cluster).await, process(&cluster).await);
    let _guard = hold_on_two(&cluster, &holder).await;
    cluster.crash(0);
    let (result, took) = timed(locker.try_run("r", succeed)).await;
    assert!(result == Ok(None) && took < SECS(2), "{result:?} after {took:?}");
}

#[tokio::test(start_paused = true)]
async fn throttled_waiters_report_an_outage_and_not_a_holder() {
    let cluster = new_cluster(3);
    let (_, locker) = process_with(&cluster, new_fleet().wait_timeout(MS(100))).await;
    cluster.crash(0);
    sleep(MS(10)).await;
    cluster.freeze(1);

    for result in join_all((0..300).map(async |n| locker.acquire(&format!("r{n}")).await)).await {
        let error = result.unwrap_err();
        assert!(error.is_no_quorum(), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn try_run_does_not_skip_a_free_lock_beside_unpolled_calls() {
    let cluster = new_cluster(3);
    let (_, locker) = process(&cluster).await;
    (0..3).for_each(|node| cluster.set_key(node, KEY, ANOTHER, Some(MS(100))));
    let mut calls: Vec<_> = (0..256).map(|_| locker.try_acquire("r").boxed()).collect();
    for call in &mut calls {
        tokio::task::unconstrained(call).now_or_never();
    }
    sleep(SECS(1)).await;
    let impatient = locker.with_options(LockOptions::new().wait_timeout(MS(0)));
    assert_eq!(impatient.try_run("r", succeed).await, Ok(Some(7)));
}

#[tokio::test(start_paused = true)]
async fn read_of_a_free_lock_does_not_wait_for_a_slow_minority() {
    let cluster = new_cluster(3);
    let (process, locker) = process(&cluster).await;
    process.set_link(2, LinkFaults::latency(75, 75));
    let (holder, took) = timed(locker.holder("r")).await;
    assert!(holder.unwrap().is_none() && took < MS(75), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn waiters_on_many_semaphores_do_not_delay_a_read() {
    let cluster = new_cluster(1);
    let (process, locker) = process_with(&cluster, new_fleet().max_in_flight(16)).await;
    let (_, other) = process_with(&cluster, new_fleet()).await;
    let names: Vec<_> = (0..100).map(|n| format!("s{n}")).collect();
    let _held = join_all(names.iter().map(async |name| other.permit(name, 1).await.unwrap())).await;
    set_round_trip(&cluster, &process, 100);

    let waiters = join_all(names.iter().map(|name| locker.permit(name, 1)));
    let read = async {
        // The first search of each semaphore has ended by then.
        sleep(MS(12_000)).await;
        tokio::time::timeout(MS(500), locker.holder("other")).await
    };
    tokio::select! {
        _ = waiters => panic!("the waits have ended"),
        holder = read => assert_eq!(holder, Ok(Ok(None))),
    }
}
