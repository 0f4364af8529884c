//! Read/write locks, in virtual time.

use std::{pin::pin, time::Duration};

use futures::future::join_all;
use quorumlock::{AcquireError, LockOptions};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    fixture::{connect, left_behind, new_cluster, process, two_clients},
    support::timing::MS,
};

const TTL: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn neither_readers_nor_writers_starve() {
    let cluster = new_cluster(3);
    let mut tasks = JoinSet::new();
    for task in 0..18 {
        let locker = connect(&cluster).await;
        tasks.spawn(async move {
            for _ in 0..20 {
                let called = Instant::now();
                let _guard = match task {
                    0 | 1 => locker.acquire_fenced("r").await.unwrap().into(),
                    _ => locker.acquire_shared("r").await.unwrap(),
                };
                assert!(called.elapsed() < MS(700), "task {task}: {:?}", called.elapsed());
                sleep(MS(100)).await;
            }
        });
    }
    tasks.join_all().await;
    sleep(MS(10)).await;
    assert_eq!(left_behind(&cluster), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn there_are_64_slots_and_a_writer_waits_for_each() {
    let (_cluster, a, b) = two_clients(3).await;
    let readers = join_all((0..64).map(async |_| a.acquire_shared("r").await.unwrap())).await;
    assert!(timeout(MS(3_000), b.acquire_shared("r")).await.is_err());
    drop(readers);
    for slot in 1..=64 {
        let _reader = a.acquire(&format!("r#read#{slot}")).await.unwrap();
        assert!(timeout(MS(50), b.acquire_fenced("r")).await.is_err(), "slot {slot}");
    }
}

#[tokio::test(start_paused = true)]
async fn reader_that_loses_the_gate_starts_over() {
    let (cluster, a, b) = two_clients(3).await;
    let brief = a.with_options(LockOptions::new().max_hold(MS(1_000)));
    let slots = join_all((0..64).map(async |_| b.permit("r#read", 64).await.unwrap())).await;
    let mut reader = pin!(brief.acquire_shared("r"));
    assert!(timeout(MS(100), &mut reader).await.is_err());
    // Stands for a writer, which gets the gate when the reader's hold ends.
    let gate = b.acquire("r#write").await.unwrap();
    drop(slots);
    assert!(timeout(TTL, &mut reader).await.is_err());
    drop(gate);
    drop(reader.await.unwrap());
    sleep(MS(10)).await;
    assert_eq!(left_behind(&cluster), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn writer_that_loses_the_gate_drains_again() {
    let (cluster, a, _) = two_clients(3).await;
    let (client, b) = process(&cluster).await;
    let first = a.acquire_shared("r").await.unwrap();
    let mut writer = pin!(client.run(b.acquire_fenced("r")));
    assert!(timeout(MS(100), &mut writer).await.is_err());
    client.pause();
    let second = a.acquire_shared("r").await.unwrap();
    drop(first);
    client.resume();
    assert!(timeout(TTL, &mut writer).await.is_err());
    drop(second);
    assert!(!writer.await.unwrap().unwrap().is_lost());
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_a_reader_that_appears_to_have_no_quorum() {
    let (cluster, a, b) = two_clients(3).await;
    let reader = a.acquire_shared("r").await.unwrap();
    // As if a competing attempt had won the first node.
    cluster.delete_key(0, &format!("quorumlock:lock:{}", reader.resource()));
    cluster.crash(1);
    assert!(timeout(TTL, b.acquire_fenced("r")).await.is_err());
    assert!(!reader.is_lost());
}

#[tokio::test(start_paused = true)]
async fn one_timeout_covers_the_gate_and_the_drain() {
    let (_cluster, a, b) = two_clients(3).await;
    let _reader = a.acquire_shared("r").await.unwrap();
    let called = Instant::now();
    let (_, second) = tokio::join!(timeout(TTL, a.acquire_fenced("r")), async {
        sleep(MS(10)).await;
        b.acquire_fenced("r").await
    });
    let error = second.unwrap_err();
    assert!(error.is_contended() && error.to_string().contains("write lock \"r\""), "{error}");
    assert_eq!(called.elapsed().as_secs(), 30);
    drop(timeout(MS(20), a.acquire_shared("r")).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn plain_lock_of_the_same_name_is_separate() {
    let (_cluster, a, b) = two_clients(3).await;
    let _plain = a.acquire("r").await.unwrap();
    let writer = b.acquire_fenced("r").await.unwrap();
    assert_eq!(writer.resource(), "r#write");
    drop(a.acquire_shared(&"x".repeat(1_016)).await.unwrap());
    for name in [String::new(), "x".repeat(1_017)] {
        assert!(matches!(a.acquire_shared(&name).await, Err(AcquireError::Options(_))));
        assert!(matches!(a.acquire_fenced(&name).await, Err(AcquireError::Options(_))));
    }
}
