//! The result of a release, and the hand-off that follows it.

use quorumlock::{
    LockOptions,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::sleep;

use crate::{
    fixture::{KEY, connect, hold_on_two, owner_on, process},
    support::timing::MS,
};

#[tokio::test(start_paused = true)]
async fn release_fails_after_a_clock_jump_let_another_client_in_and_out() {
    for (delay, is_frozen) in [(0, false), (1_000, false), (1_000, true)] {
        let cluster = SimCluster::new(3);
        let (first, second) = (connect(&cluster).await, connect(&cluster).await);
        let guard = hold_on_two(&cluster, &first).await;
        sleep(MS(delay)).await;
        cluster.jump_clock(1, 11_000);
        second.acquire("r").await.unwrap().release().await.unwrap();
        assert_eq!(owner_on(&cluster, 2), Some(guard.owner_id().to_string()));
        if is_frozen {
            cluster.freeze(1);
        }
        assert_eq!(guard.release().await.unwrap_err().is_lost(), !is_frozen);
    }
}

#[tokio::test(start_paused = true)]
async fn lock_granted_by_the_last_request_of_a_wait_is_not_handed_over_again() {
    let cluster = SimCluster::new(1);
    let (first, second) = (connect(&cluster).await, connect(&cluster).await);
    cluster.set_key(0, KEY, Some("another"), Some(MS(5_000)));
    let options = LockOptions::new().ttl(MS(1_000)).wait_timeout(MS(100));
    let first = first.with_options(options);
    let (guard, ()) = tokio::join!(first.acquire("r"), async {
        sleep(MS(50)).await;
        cluster.delete_key(0, KEY);
    });
    cluster.jump_clock(0, 1_500);
    second.acquire("r").await.unwrap().release().await.unwrap();
    assert!(guard.unwrap().release().await.unwrap_err().is_lost());
}

#[tokio::test(start_paused = true)]
async fn release_after_a_hand_over_succeeds_when_a_voter_crashes() {
    let cluster = SimCluster::new(3);
    let (process, first) = process(&cluster).await;
    let second = connect(&cluster).await;
    let held = first.acquire("r").await.unwrap();
    process.set_link(2, LinkFaults::latency(20, 20));
    let (guard, ()) = tokio::join!(second.acquire("r"), async {
        sleep(MS(50)).await;
        drop(held);
    });
    sleep(MS(500)).await;
    cluster.crash(0);
    guard.unwrap().release().await.unwrap();
}
