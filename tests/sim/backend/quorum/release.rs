//! The result of a release, and the hand-off that follows it.

use quorumlock::{LockOptions, sim::LinkFaults};
use tokio::time::sleep;

use crate::{
    fixture::{KEY, connect, hold_on_two, new_cluster, owner_on, process, seeded_cluster},
    support::timing::MS,
};

#[tokio::test(start_paused = true)]
async fn release_fails_after_a_clock_jump_let_another_client_in_and_out() {
    for (delay, is_frozen) in [(0, false), (1_000, false), (1_000, true)] {
        let cluster = new_cluster(3);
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
    let cluster = new_cluster(1);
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
    let cluster = new_cluster(3);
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

/// The duplicate of an offer outlives the vote that it was for, and the record of its number.
#[tokio::test(start_paused = true)]
async fn late_duplicate_does_not_give_away_a_vote_of_the_last_request() {
    const QUEUE: &str = "quorumlock:wait:r";
    let options = LockOptions::new().ttl(MS(1_000)).without_renewal();
    let mut wins = 0;
    for seed in 0..20 {
        let cluster = seeded_cluster(3, seed);
        let (earlier_process, earlier) = process(&cluster).await;
        let (later_process, later) = process(&cluster).await;
        (0..3).for_each(|node| cluster.set_key(node, KEY, Some("another"), Some(MS(60_000))));

        // The earlier waiter is paused, and loses its queue entries.
        let earlier = earlier.with_options(options);
        let task = earlier_process.clone();
        let rival = tokio::spawn(async move { task.run(earlier.acquire("r")).await });
        sleep(MS(10)).await;
        earlier_process.pause();
        (0..3).for_each(|node| cluster.delete_key(node, QUEUE));

        // The later one gets the vote of node 0, offers it, and is paused beyond its timeout.
        cluster.delete_key(0, KEY);
        let later = later.with_options(options.wait_timeout(MS(1_000)));
        let task = later_process.clone();
        let winner = tokio::spawn(async move { task.run(later.acquire("r")).await });
        sleep(MS(500)).await;
        let mut duplicates = LinkFaults::default();
        duplicates.duplicate_request = 100;
        duplicates.duplicate_delay_ms = 2_200;
        later_process.set_link(0, duplicates);
        sleep(MS(210)).await;
        later_process.set_link(0, LinkFaults::default());
        later_process.pause();
        sleep(MS(1_100)).await;

        // Any release on node 0 would discard the record too.
        cluster.delete_key(0, QUEUE);
        cluster.delete_key(1, KEY);
        later_process.resume();
        let Ok(guard) = winner.await.unwrap().unwrap() else { continue };
        wins += 1;

        cluster.delete_key(2, KEY);
        earlier_process.resume();
        let _rival = rival.await.unwrap().unwrap().unwrap();
        assert!(guard.is_lost(), "seed {seed}: two holders");
    }
    assert!(wins >= 15, "the last request won only {wins} times");
}
