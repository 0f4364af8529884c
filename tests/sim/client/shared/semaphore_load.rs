//! The efficiency and fairness of semaphores under load.

use std::{pin::pin, time::Duration};

use futures::future::join_all;
use quorumlock::{LockGuard, LockOptions, Locker};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    fixture::{connect, left_behind, new_cluster, process, two_clients},
    support::{seeds::short_or_long, timing::MS},
};

async fn hold_all(locker: &Locker, slots: usize) -> Vec<LockGuard> {
    join_all((0..slots).map(async |_| locker.permit("pool", slots).await.unwrap())).await
}

/// Holds permits for 100 ms on average. Returns their number and the time held before `end`.
async fn work(locker: Locker, slots: usize, seed: usize, end: Instant) -> (u32, Duration) {
    let mut rng = StdRng::seed_from_u64(seed as u64);
    let (mut permits, mut used): (u32, Duration) = Default::default();
    while Instant::now() < end {
        let permit = locker.permit("pool", slots).await.unwrap();
        let hold = MS(rng.random_range(50..=150));
        (permits, used) = (permits + 1, used + hold.min(end - Instant::now()));
        sleep(hold).await;
        permit.release().await.unwrap();
    }
    (permits, used)
}

async fn assert_efficient(tasks: usize, slots: usize, length: Duration) {
    for processes in [1, 20] {
        let cluster = new_cluster(1);
        let mut lockers = Vec::new();
        for _ in 0..processes {
            lockers.push(connect(&cluster).await);
        }
        let (before, end) = (cluster.operations(), Instant::now() + length);
        let workers: JoinSet<(u32, Duration)> = (0..tasks)
            .map(|task| work(lockers[task % processes].clone(), slots, task, end))
            .collect();
        let mut unrelated: u64 = 0;
        while Instant::now() < end {
            lockers[0].try_acquire("unrelated").await.unwrap().release().await.unwrap();
            unrelated += 2;
            sleep(MS(50)).await;
        }
        let (permits, used): (Vec<u32>, Vec<Duration>) =
            workers.join_all().await.into_iter().unzip();
        let utilization = used.iter().sum::<Duration>().div_duration_f64(length) / slots as f64;
        let operations = (cluster.operations() - before - unrelated) as f64
            / f64::from(permits.iter().sum::<u32>());
        println!(
            "{tasks} tasks, {slots} slots, {processes} processes: {utilization:.3}, {operations:.1} operations"
        );
        assert!((0.9..=1.0).contains(&utilization) && operations <= 14.0);
        assert!(!used.contains(&Duration::ZERO), "a task starved");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn slots_stay_busy_with_few_operations() {
    let sizes = [(20, 5, 10_000), (300, 50, short_or_long(2_500, 5_000)), (2_000, 500, 2_000)];
    for (tasks, slots, length_ms) in sizes.into_iter().take(short_or_long(2, 3)) {
        assert_efficient(tasks, slots, MS(length_ms)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn busy_client_does_not_starve_another() {
    let (_cluster, a, b) = two_clients(1).await;
    let end = Instant::now() + MS(60_000);
    let _busy: JoinSet<_> = (0..50).map(|task| work(a.clone(), 2, task, end)).collect();
    sleep(MS(1_000)).await;
    drop(timeout(MS(400), b.permit("pool", 2)).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn requests_ramp_up_until_they_cover_every_slot() {
    let (cluster, a, b) = two_clients(1).await;
    let mut held = hold_all(&b, 200).await;
    sleep(MS(10)).await;
    let before = cluster.operations();
    assert!(timeout(MS(150), hold_all(&a, 200)).await.is_err());
    assert!(cluster.operations() - before < 25);

    let mut waiter = pin!(a.permit("pool", 200));
    assert!(timeout(MS(3_000), &mut waiter).await.is_err());
    held.pop();
    drop(timeout(MS(5), waiter).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn last_waiter_cancels_all_requests() {
    let (cluster, _, b) = two_clients(1).await;
    let (client, a) = process(&cluster).await;
    let held = hold_all(&b, 5).await;
    assert!(timeout(MS(1_050), a.permit("pool", 5)).await.is_err());
    sleep(MS(5)).await;
    // A paused client would keep any slot that is handed to it.
    client.pause();
    drop(held);
    sleep(MS(5)).await;
    assert_eq!(left_behind(&cluster), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn unpolled_waiter_neither_blocks_others_nor_returns_an_expired_permit() {
    let (_cluster, a, b) = two_clients(1).await;
    let a = a.with_options(LockOptions::new().without_renewal());
    let held = hold_all(&b, 2).await;
    let mut unpolled = pin!(a.permit("pool", 2));
    assert!(timeout(MS(100), &mut unpolled).await.is_err());
    drop(held);
    drop(timeout(MS(10), a.permit("pool", 2)).await.unwrap().unwrap());
    sleep(MS(15_000)).await;
    assert!(!unpolled.await.unwrap().is_lost());
}

#[tokio::test(start_paused = true)]
async fn timed_out_waiters_find_the_free_slots_and_share_their_reads() {
    let (cluster, a, b) = two_clients(1).await;
    let a = a.with_options(LockOptions::new().wait_timeout(MS(20)));
    let mut held = hold_all(&b, 200).await;
    held.truncate(198);
    sleep(MS(10)).await;
    let started = Instant::now();
    let results = join_all((0..100).map(|_| a.permit("pool", 200))).await;
    assert_eq!(results.iter().flatten().count(), 2);
    assert!(started.elapsed() < MS(100));
    cluster.crash(0);
    assert!(a.permit("pool", 200).await.unwrap_err().is_no_quorum());
}
