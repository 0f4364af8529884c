//! Fairness of waiters on a store without notifications, and their load on it.

use std::{cell::Cell, time::Duration};

use futures::future::join_all;
use quorumlock::{LockOptions, sim::SimCluster};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    model::{Fault, Model},
    support::timing::{HOUR, MINUTE, MS, SECOND, SECS},
};

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn eager_clients_take_turns() {
    let model = Model::default();
    let (clients, grants) = (model.clients::<3>().await, [(); 3].map(|()| Cell::new(0_u32)));
    let workers = clients.iter().zip(&grants).map(async |(locker, grants)| {
        while let Ok(guard) = locker.acquire("x").await {
            grants.set(grants.get() + 1);
            sleep(MS(20)).await;
            guard.release().await.unwrap();
        }
    });
    assert!(timeout(SECS(20), join_all(workers)).await.is_err());
    let grants = grants.map(Cell::into_inner);
    assert!(
        grants.iter().all(|count| *count > 100 && count.abs_diff(grants[0]) <= 2),
        "{grants:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn crashed_waiters_delay_the_next_holder_once() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let process = cluster.client();
    let crashing = model.builder_in(&process).wait_timeout(HOUR).connect().await.unwrap();
    let locker = model.builder_in(&cluster.client()).connect().await.unwrap();
    let guard = locker.acquire("x").await.unwrap();
    let waiters = process.run(join_all((0..150).map(|_| crashing.acquire("x"))));
    let crash = async {
        sleep(MINUTE).await;
        assert_eq!(locker.holders().await.unwrap()[0].1.waiters(), Some(4));
        process.kill();
    };
    tokio::join!(waiters, crash);
    guard.release().await.unwrap();
    let error = locker.try_acquire("x").await.unwrap_err().to_string();
    assert!(error.contains("an earlier waiter") && !error.contains("delete"), "{error}");
    for limit in [SECS(5), MS(50)] {
        timeout(limit, locker.acquire("x")).await.unwrap().unwrap().release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_that_are_not_polled_do_not_block_a_free_lock() {
    let [holder, locker] = Model::default().clients().await;
    let guard = holder.acquire("x").await.unwrap();
    let mut idle = Box::pin(join_all((0..16).map(|_| locker.acquire("x"))));
    assert!(timeout(MS(300), &mut idle).await.is_err());

    guard.release().await.unwrap();
    drop(timeout(SECS(6), locker.acquire("x")).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn standby_polls_four_times_per_second() {
    let model = Model::default();
    let [leader, standby] = model.clients().await;
    let _guard = leader.acquire("x").await.unwrap();
    assert!(timeout(10 * MINUTE, standby.lead_with("x", async |_| ())).await.is_err());
    let calls = model.state().calls;
    assert!(calls < 600 * 10, "{calls} calls");
}

#[tokio::test(start_paused = true)]
async fn dropped_guard_does_not_refuse_the_next_try() {
    let model = Model::default();
    let [a] = model.clients().await;
    for _ in 0..3 {
        drop(a.try_acquire("x").await.unwrap());
        drop(a.try_permit("pool", 1).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn crowd_on_a_store_that_has_just_frozen_sees_no_contention() {
    for wait in [MS(100), SECS(5)] {
        let model = Model::default();
        let [locker] = model.clients().await;
        let locker = locker.with_options(LockOptions::new().wait_timeout(wait));
        for _ in 0..2 {
            locker.acquire("free").await.unwrap().release().await.unwrap();
        }

        model.state().outage = Some(Fault::SlowRequest(HOUR));
        for result in join_all((0..300).map(|_| locker.acquire("free"))).await {
            let error = result.unwrap_err();
            assert!(error.is_no_quorum(), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn calls_fail_promptly_during_an_outage() {
    let model = Model::default();
    let [a] = model.clients().await;
    a.acquire("new").await.unwrap().release().await.unwrap();
    model.state().is_down = true;
    let started = Instant::now();
    let names: Vec<String> = (0..2_000).map(|index| index.to_string()).collect();
    let results = join_all(names.iter().map(|name| a.try_acquire(name))).await;
    assert!(results.iter().all(|result| result.as_ref().unwrap_err().is_no_quorum()));
    assert!(started.elapsed() < Duration::from_secs(4));
    sleep(SECOND).await;
    assert!(!a.is_ready());
    assert!(a.nodes()[0].owed_releases <= 8, "{a:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn renewals_precede_a_burst_on_a_store_with_one_writer() {
    let model = Model::default();
    let [a] = model.clients().await;
    let names = |prefix: &str| (0..500).map(|index| format!("{prefix}{index}")).collect::<Vec<_>>();
    let guards = join_all(names("held").iter().map(|name| a.acquire(name))).await;
    model.state().write_time = Some(MS(5));
    // The limit on renewal load does not delay these locks.
    let unrenewed = a.with_options(LockOptions::new().without_renewal());
    let burst = async |name: &String| {
        loop {
            drop(unrenewed.acquire(name).await);
        }
    };
    let check = async {
        for _ in 0..20 {
            sleep(SECOND).await;
            let least = guards.iter().map(|guard| guard.as_ref().unwrap().remaining()).min();
            assert!(least > Some(SECS(3)), "{least:?}");
        }
    };
    let others = names("burst");
    tokio::select! {
        _ = join_all(others.iter().map(burst)) => {}
        () = check => {}
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_backlog_refuses_new_locks_at_once() {
    let model = Model::default();
    let [a] = model.clients().await;
    let names: Vec<String> = (0..500).map(|index| index.to_string()).collect();
    let _guards = join_all(names.iter().map(|name| a.acquire(name))).await;
    model.state().failing = Some(("/lock/", Fault::SlowRequest(SECS(60))));
    sleep(SECS(7)).await;
    let error = timeout(MS(1), a.try_acquire("x")).await.unwrap().unwrap_err();
    assert!(error.is_retryable(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn distant_client_joins_a_busy_queue() {
    let (model, cluster) = (Model::default(), SimCluster::with_seed(1, 7));
    let near = model.clients::<2>().await;
    let distant = model.slower_by(MS(40)).builder_in(&cluster.client()).connect().await.unwrap();
    let churn = near.iter().map(async |locker| {
        while let Ok(guard) = locker.acquire("x").await {
            guard.release().await.unwrap();
        }
    });
    let acquire = async {
        for _ in 0..3 {
            sleep(SECOND).await;
            timeout(SECS(3), distant.acquire("x")).await.unwrap().unwrap().release().await.unwrap();
        }
    };
    tokio::select! {
        _ = join_all(churn) => panic!("a near client failed"),
        () = acquire => {}
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_that_never_joined_leaves_no_request() {
    let model = Model::default();
    let [a, b] = model.clients().await;
    let _guard = a.acquire("x").await.unwrap();
    let requests = || model.state().slots.get("quorumlock:/join/x").map(|slot| slot.0.data.len());
    model.state().failing = Some(("/wait/", Fault::Conflict));
    assert!(timeout(SECOND, b.acquire("x")).await.is_err());
    assert_eq!(requests(), Some(16));
    sleep(MS(100)).await;
    assert_eq!(requests(), Some(0));
}

#[tokio::test(start_paused = true)]
async fn timeouts_in_the_local_queue_send_no_request() {
    let model = Model::default();
    let [holder, waiter] = model.clients().await;
    let _guard = holder.acquire("x").await.unwrap();
    let wait = async |limit| {
        let locker = waiter.with_options(LockOptions::new().wait_timeout(limit));
        locker.acquire("x").await.unwrap_err()
    };

    // The first calls take all turns, so the others never reach the store.
    let crowd = async {
        sleep(SECOND).await;
        let before = model.state().calls;
        join_all([MS(100); 200].map(wait)).await;
        model.state().calls - before
    };
    let (_, calls) = tokio::join!(join_all([SECS(5); 4].map(wait)), crowd);
    assert!(calls < 50, "{calls}");
}

#[tokio::test(start_paused = true)]
async fn own_release_wakes_a_waiter_at_once() {
    const ROUND_TRIP: Duration = Duration::from_millis(1);
    let [locker] = Model::default().clients().await;
    for hold_ms in [1_000, 1_060, 1_120] {
        let guard = locker.acquire("x").await.unwrap();
        let release = async {
            sleep(MS(hold_ms)).await;
            guard.release().await.unwrap();
            Instant::now()
        };
        let (released, next) = tokio::join!(release, locker.acquire("x"));
        assert!(released.elapsed() <= 4 * ROUND_TRIP, "{:?}", released.elapsed());
        next.unwrap().release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn listing_takes_two_calls_and_omits_a_dropped_guard() {
    let model = Model::default();
    let [locker] = model.slower_by(MS(2)).clients().await;
    let names: Vec<_> = (0..100).map(|number| format!("x{number}")).collect();
    let mut guards =
        join_all(names.iter().map(async |name| locker.acquire(name).await.unwrap())).await;

    let before = model.state().calls;
    assert_eq!(locker.holders().await.unwrap().len(), 100);
    assert_eq!(model.state().calls - before, 2);

    guards.truncate(10);
    assert_eq!(locker.holders_with_prefix("x").await.unwrap().len(), 10);
}
