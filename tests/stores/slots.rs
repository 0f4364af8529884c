//! Renewals go first among a client's calls, within the total that the store's profile allows.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::{LockGuard, LockOptions, Locker};
use tokio::time::{Instant, sleep};

use crate::{
    headroom::{DISTANT, SERIAL, assert_survive_half_speed, take, take_all},
    limited::{Limited, Shape},
    model::TTL,
    support::timing::{MS, SECS},
};

const FAR: Shape = Shape { commit: Duration::from_millis(100), ..DISTANT };

/// Takes locks in many tasks, releases them in both ways, and never returns.
async fn churn(locker: &Locker) {
    let churn = async |task: u32| {
        for round in 0..u32::MAX {
            match locker.acquire(&format!("short{task}-{round}")).await {
                Ok(guard) if task.is_multiple_of(2) => drop(guard.release().await),
                result => drop(result),
            }
        }
    };
    join_all((0..64).map(churn)).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn full_client_survives_half_speed_during_churn_and_a_burst_of_releases() {
    for shape in [SERIAL, FAR] {
        let (store, locker) = Limited::connect(shape).await;
        let mut guards = take_all(&locker, "held", 8, MS(0)).await;

        guards.truncate(guards.len() * 3 / 4);
        tokio::select! {
            () = churn(&locker) => unreachable!(),
            () = assert_survive_half_speed(&store, &guards, TTL) => {}
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn renewals_keep_their_borrowed_slots_while_all_other_calls_queue() {
    let (store, locker) = Limited::connect(FAR).await;
    // The limit on held locks does not delay these.
    let unrenewed = locker.with_options(LockOptions::new().without_renewal().ttl(6 * TTL));
    let burst = take(&unrenewed, "burst", 1_000, 8).await;
    let guards = take_all(&locker, "held", 8, MS(0)).await;

    drop(burst);
    tokio::select! {
        () = churn(&unrenewed) => unreachable!(),
        () = assert_survive_half_speed(&store, &guards, TTL) => {}
    }
    let peak = store.disk().peak_writes;
    assert!((3 * FAR.declared..=4 * FAR.declared).contains(&peak), "{peak}");
}

#[tokio::test(start_paused = true)]
async fn renewals_borrow_no_slots_on_a_store_with_one_writer() {
    let (store, locker) = Limited::connect(Shape { commit: MS(40), ..SERIAL }).await;
    let guards = take_all(&locker, "held", 4, MS(100)).await;
    store.disk().peak_writes = 0;
    assert_survive_half_speed(&store, &guards, TTL).await;
    assert!(store.disk().peak_writes <= SERIAL.declared + 1, "{}", store.disk().peak_writes);
}

#[tokio::test(start_paused = true)]
async fn renewals_stop_borrowing_when_a_store_becomes_slow() {
    let (store, locker) = Limited::connect(FAR).await;
    let guards = take(&locker.with_options(LockOptions::new().ttl(3 * TTL)), "held", 40, 8).await;
    sleep(3 * TTL).await;
    store.disk().shape.commit = MS(2_500);
    sleep(2 * TTL).await;

    store.disk().peak_writes = 0;
    sleep(2 * TTL).await;
    assert!(store.disk().peak_writes <= FAR.declared + 1, "{}", store.disk().peak_writes);
    assert!(guards.iter().all(|guard| !guard.is_lost()));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn most_urgent_renewal_goes_first_after_a_stall() {
    // The second store has no spare capacity that renewals could borrow.
    for shape in [Shape { commit: MS(50), ..DISTANT }, Shape { commit: MS(8), ..SERIAL }] {
        for start in (0..3_400).step_by(170) {
            let (store, locker) = Limited::connect(shape).await;
            let _others = take(&locker, "held", 200, 8).await;
            let short = locker.with_options(LockOptions::new().ttl(SECS(2)));
            let guard = short.acquire("short").await.unwrap();

            sleep(MS(start)).await;
            store.disk().stalled_until = Instant::now() + MS(900);
            sleep(SECS(3)).await;
            assert!(!guard.is_lost(), "after {start} ms on {shape:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn full_client_survives_a_stall_at_half_speed() {
    let (store, locker) = Limited::connect(Shape { commit: MS(400), ..DISTANT }).await;
    let locker = locker.with_options(LockOptions::new().ttl(3 * TTL));
    let guards = take(&locker, "held", 450, 8).await;
    sleep(2 * TTL).await;

    store.disk().stalled_until = Instant::now() + SECS(3);
    assert_survive_half_speed(&store, &guards, 3 * TTL).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn extensions_and_renewals_do_not_starve_each_other() {
    let (_store, locker) = Limited::connect(FAR).await;
    let renewed = take(&locker, "renewed", 20, 8).await;
    let manual = locker.with_options(LockOptions::new().without_renewal());
    let extend = async |index: u32| {
        let mut guard = manual.acquire(&format!("extended{index}")).await.unwrap();
        loop {
            guard.extend(TTL).await.unwrap();
        }
    };
    let check = async {
        for _ in 0..60 {
            sleep(MS(500)).await;
            let least = renewed.iter().map(LockGuard::remaining).min();
            assert!(least > Some(SECS(4)), "{least:?}");
        }
    };
    tokio::select! {
        _ = join_all((0..60).map(extend)) => unreachable!(),
        () = check => {}
    }
}

#[tokio::test(start_paused = true)]
async fn clients_of_a_serial_store_with_a_concurrency_of_one_survive_half_speed() {
    let (store, first) = Limited::connect(Shape { commit: MS(20), declared: 1, ..SERIAL }).await;
    let lockers = [("a", first), ("b", store.client().await), ("c", store.client().await)];
    let taken = join_all(lockers.iter().map(|(name, locker)| take_all(locker, name, 8, MS(0))));
    let guards: Vec<_> = taken.await.into_iter().flatten().collect();
    assert!(guards.len() > 150, "{}", guards.len());
    assert_survive_half_speed(&store, &guards, TTL).await;
}
