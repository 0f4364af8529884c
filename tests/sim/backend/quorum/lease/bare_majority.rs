//! Locks that a minority of the nodes has refused.

use quorumlock::sim::LinkFaults;
use tokio::time::sleep;

use crate::{
    fixture::{KEY, connect, new_cluster, new_fleet, owner_on, process_with},
    support::timing::MS,
};

#[tokio::test(start_paused = true)]
async fn lock_on_a_bare_majority_survives_a_restart_beside_a_standby() {
    let cluster = new_cluster(3);
    let (leader, standby) = (connect(&cluster).await, connect(&cluster).await);
    cluster.set_key(2, KEY, Some("another"), Some(MS(5)));
    let guard = leader.try_acquire("r").await.unwrap();
    sleep(MS(10)).await;
    cluster.crash(1);
    cluster.restart(1);
    standby.acquire("r").await.unwrap_err();
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn extend_repairs_a_node_that_refused_the_acquire() {
    let cluster = new_cluster(3);
    let (_, locker) = process_with(&cluster, new_fleet().without_renewal()).await;
    cluster.set_key(2, KEY, Some("another"), Some(MS(5)));
    let mut guard = locker.try_acquire("r").await.unwrap();
    sleep(MS(10)).await;
    guard.extend(MS(10_000)).await.unwrap();
    assert_eq!(owner_on(&cluster, 2), Some(guard.owner_id().to_string()));
}

#[tokio::test(start_paused = true)]
async fn late_refusal_does_not_end_a_lock_that_was_repaired_meanwhile() {
    let cluster = new_cluster(3);
    let (process, locker) =
        process_with(&cluster, new_fleet().ttl(MS(1_000)).max_ttl(MS(1_000))).await;
    let guard = locker.acquire("r").await.unwrap();
    // Node 1 restarts with the key and loses it shortly before its admission.
    cluster.set_persistence(1, quorumlock::sim::Persistence::Always);
    cluster.crash(1);
    cluster.restart(1);
    sleep(MS(900)).await;
    cluster.delete_key(1, KEY);
    cluster.set_key(2, KEY, Some("another"), Some(MS(5_000)));
    process.set_link(2, LinkFaults::latency(280, 280));
    sleep(MS(3_000)).await;
    assert!(!guard.is_lost());
}
