//! Detached locks under restarts, stalls and eviction.

use std::{assert_matches, pin::pin};

use quorumlock::{
    DetachError, LockOptions, Locker, ResumeError, Ticket,
    sim::{LinkFaults, Persistence, SimCluster},
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{connect, left_behind, new_cluster, process},
    support::timing::{HOUR, MS, SECS},
};

const KEY: &str = "quorumlock:lock:x";

async fn detached(cluster: &SimCluster) -> (Locker, Ticket) {
    let locker = Locker::builder().sim(cluster).connect().await.unwrap();
    let ticket = locker.acquire("x").await.unwrap().detach(24 * HOUR).await.unwrap();
    (locker, ticket)
}

fn value(cluster: &SimCluster, node: usize) -> Option<String> {
    cluster.keys(node).remove(KEY)
}

fn detached_on(cluster: &SimCluster) -> Vec<usize> {
    let is_detached =
        |node: &usize| value(cluster, *node).is_some_and(|value| value.ends_with("@detached lock"));
    (0..cluster.len()).filter(is_detached).collect()
}

fn restart(cluster: &SimCluster, node: usize) {
    cluster.crash(node);
    cluster.restart(node);
}

#[tokio::test(start_paused = true)]
async fn long_ticket_lengthens_no_quarantine_and_survives_one_restart() {
    let cluster = new_cluster(3);
    let (locker, ticket) = detached(&cluster).await;
    assert_eq!(detached_on(&cluster), [0, 1, 2]);
    restart(&cluster, 0);
    sleep(SECS(13)).await;
    cluster.freeze(1);
    locker.try_acquire("other").await.unwrap().release().await.unwrap();
    cluster.thaw(1);
    drop(locker.resume(&ticket).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn snapshot_does_not_revive_a_used_ticket() {
    let cluster = new_cluster(1);
    let (locker, ticket) = detached(&cluster).await;
    let snapshot = cluster.keys(0);
    locker.resume(&ticket).await.unwrap().release().await.unwrap();
    restart(&cluster, 0);
    cluster.set_key(0, KEY, Some(&snapshot[KEY]), Some(HOUR));
    cluster.set_key(0, "quorumlock:marker", Some(&snapshot["quorumlock:marker"]), None);
    assert_eq!(locker.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
    sleep(MS(10)).await;
    assert_eq!(left_behind(&cluster), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn holder_reclaims_its_lock_from_a_revived_ticket() {
    let cluster = new_cluster(1);
    let (locker, ticket) = detached(&cluster).await;
    let snapshot = value(&cluster, 0);
    let guard = locker.resume(&ticket).await.unwrap();
    sleep(MS(10)).await;
    restart(&cluster, 0);
    cluster.set_key(0, KEY, snapshot.as_deref(), Some(HOUR));
    sleep(SECS(20)).await;
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn ticket_survives_the_restart_of_a_trusted_node() {
    let cluster = new_cluster(1);
    cluster.set_persistence(0, Persistence::Always);
    let locker = Locker::builder().sim(&cluster).trust_durability().connect().await.unwrap();
    let ticket = locker.acquire("x").await.unwrap().detach(HOUR).await.unwrap();
    let snapshot = value(&cluster, 0);
    for _ in 0..2 {
        restart(&cluster, 0);
        sleep(SECS(1)).await;
    }
    locker.resume(&ticket).await.unwrap().release().await.unwrap();

    // A backup is loaded without the append-only file, which is enabled again afterwards.
    let marker = cluster.keys(0).remove("quorumlock:marker");
    cluster.set_persistence(0, Persistence::None);
    restart(&cluster, 0);
    cluster.set_key(0, KEY, snapshot.as_deref(), Some(HOUR));
    cluster.set_key(0, "quorumlock:marker", marker.as_deref(), None);
    sleep(SECS(2)).await;
    cluster.set_persistence(0, Persistence::Always);
    sleep(SECS(20)).await;
    assert_eq!(locker.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
}

#[tokio::test(start_paused = true)]
async fn failed_resume_restores_the_ticket_with_its_expiry() {
    for policy in ["noeviction", "volatile-lru"] {
        let cluster = new_cluster(3);
        (0..3).for_each(|node| cluster.set_eviction_policy(node, policy));
        let evict = || {
            (0..3)
                .filter(|_| policy != "noeviction")
                .for_each(|node| cluster.evict(node, |_| true));
        };
        let (locker, ticket) = detached(&cluster).await;
        evict();
        sleep(SECS(15)).await;
        (1..3).for_each(|node| cluster.freeze(node));
        let impatient = locker.with_options(LockOptions::new().wait_timeout(SECS(1)));
        let error = impatient.resume(&ticket).await.unwrap_err();
        assert_matches!(error, ResumeError::Acquire(_), "{error}");
        (1..3).for_each(|node| cluster.thaw(node));
        sleep(SECS(1)).await;
        assert_eq!(detached_on(&cluster), [0, 1, 2]);
        let left = MS(cluster.pttl(0, KEY).try_into().unwrap());
        assert!(left.abs_diff(24 * HOUR - SECS(17)) < SECS(1), "{left:?}");
        evict();
        sleep(SECS(15)).await;
        locker.resume(&ticket).await.unwrap().release().await.unwrap();
        evict();
        assert_eq!(locker.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_restores_the_ticket_of_an_unpolled_resume() {
    let cluster = new_cluster(1);
    let (locker, ticket) = detached(&cluster).await;
    let receiver = connect(&cluster).await;
    let mut resume = pin!(receiver.resume(&ticket));
    assert!(timeout(MS(1), &mut resume).await.is_err());
    receiver.shutdown().await;
    drop(locker.resume(&ticket).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn cancelled_detach_releases_the_lock_at_any_step() {
    for delay_ms in 0..4 {
        let cluster = new_cluster(3);
        let locker = connect(&cluster).await;
        let guard = locker.acquire("x").await.unwrap();
        assert!(timeout(MS(delay_ms), guard.detach(HOUR)).await.is_err());
        sleep(MS(10)).await;
        assert_eq!(left_behind(&cluster), [""; 0], "{delay_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn guard_has_ended_when_the_swap_is_sent() {
    let cluster = new_cluster(1);
    let locker = connect(&cluster).await;
    let mut detach = pin!(locker.acquire("x").await.unwrap().detach(HOUR));
    while detached_on(&cluster).is_empty() {
        assert!(timeout(MS(1), &mut detach).await.is_err());
    }
    // A client reports a lock as its own only while a guard is valid.
    let error = locker.try_acquire("x").await.unwrap_err().to_string();
    assert!(error.contains("another owner"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn ticket_lists_no_node_that_confirms_after_its_vote() {
    let cluster = new_cluster(1);
    let locker = connect(&cluster).await;
    let (guard, other) = (locker.acquire("x").await.unwrap(), connect(&cluster).await);
    let mut detach = pin!(guard.detach(HOUR));
    while detached_on(&cluster).is_empty() {
        assert!(timeout(MS(1), &mut detach).await.is_err());
    }
    sleep(SECS(11)).await;
    assert_matches!(detach.await, Err(DetachError::Unconfirmed(_)));
    drop(other.acquire("x").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn key_without_a_counted_vote_is_not_detached() {
    let cluster = new_cluster(3);
    let (client, locker) = process(&cluster).await;
    client.set_link(2, LinkFaults::latency(50, 50));
    let guard = locker.acquire("x").await.unwrap();
    cluster.set_key(2, KEY, Some("other"), Some(MS(500)));
    let own = value(&cluster, 0);
    let (ticket, ()) = tokio::join!(guard.detach(HOUR), async {
        sleep(MS(120)).await;
        // A delayed copy of the acquisition arrives after another client has had the node.
        cluster.set_key(2, KEY, own.as_deref(), Some(SECS(10)));
    });
    drop(ticket.unwrap());
    sleep(SECS(1)).await;
    assert_eq!(detached_on(&cluster), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn detach_is_not_resent_after_a_disconnection() {
    let cluster = new_cluster(1);
    let (client, locker) = process(&cluster).await;
    let guard = locker.acquire("x").await.unwrap();
    let own = value(&cluster, 0);
    let mut detach = pin!(guard.detach(HOUR));
    while detached_on(&cluster).is_empty() {
        assert!(timeout(MS(1), &mut detach).await.is_err());
    }
    client.reset_link(0);
    cluster.set_key(0, KEY, own.as_deref(), Some(SECS(10)));
    assert!(detach.await.is_err());
}

#[tokio::test(start_paused = true)]
async fn leftover_is_listed_and_is_removed_by_an_operator_or_a_holder() {
    let cluster = new_cluster(3);
    let (locker, ticket) = detached(&cluster).await;
    let leftover = value(&cluster, 2);
    let leave = || cluster.set_key(2, KEY, leftover.as_deref(), Some(HOUR));
    locker.resume(&ticket).await.unwrap().release().await.unwrap();
    sleep(MS(10)).await;
    leave();
    let (name, holder) = locker.holders().await.unwrap().pop().unwrap();
    assert!(holder.is_detached() && locker.holder("x").await.unwrap().is_none());
    assert_eq!(locker.force_release(&name, &holder).await.unwrap().done(), 1);

    leave();
    let _guard = locker.acquire("x").await.unwrap();
    sleep(SECS(7)).await;
    assert_eq!(value(&cluster, 2), value(&cluster, 0));
}

#[tokio::test(start_paused = true)]
async fn worker_that_slept_through_a_restart_resumes_a_later_ticket() {
    let cluster = new_cluster(1);
    let (client, worker) = process(&cluster).await;
    client.pause();
    restart(&cluster, 0);
    let (_, ticket) = detached(&cluster).await;
    let resumed = worker.resume(&ticket);
    let (resumed, ()) = tokio::join!(resumed, async { client.resume() });
    drop(resumed.unwrap());
}

#[cfg(feature = "cli")]
#[tokio::test(start_paused = true)]
async fn tickets_work_before_clients_have_noticed_fleet_admit() {
    for nodes in [1, 3] {
        let cluster = new_cluster(nodes);
        let (holder, worker) = (connect(&cluster).await, connect(&cluster).await);
        let guard = holder.acquire("x").await.unwrap();
        Locker::builder().sim(&cluster).prepare_admit().await.unwrap().apply().await.unwrap();
        let ticket = guard.detach(HOUR).await.unwrap();
        drop(worker.resume(&ticket).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn ticket_survives_the_addition_of_the_mirror() {
    let cluster = new_cluster(1);
    let (locker, ticket) = detached(&cluster).await;
    cluster.set_eviction_policy(0, "volatile-lru");
    sleep(SECS(6)).await;
    assert!(cluster.keys(0)["quorumlock:marker"].contains("\nmirror: "));
    drop(locker.resume(&ticket).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn ended_ticket_is_gone_after_one_round_trip() {
    let cluster = new_cluster(3);
    let (_, ticket) = detached(&cluster).await;
    (0..3).for_each(|node| restart(&cluster, node));
    let (client, worker) = process(&cluster).await;
    sleep(SECS(15)).await;
    (0..3).for_each(|node| client.set_link(node, LinkFaults::latency(45, 45)));
    assert_eq!(
        timeout(MS(100), worker.resume(&ticket)).await.unwrap().unwrap_err(),
        ResumeError::Gone
    );
}

#[tokio::test(start_paused = true)]
async fn deposed_master_does_not_end_a_later_ticket() {
    let cluster = SimCluster::deployment(2, 0);
    let (client, worker) = process(&cluster).await;
    client.pause();
    cluster.fail_over(1);
    let (_, ticket) = detached(&cluster).await;
    // Slow peers keep the next inspection from revealing the failover first.
    client.set_peer_latency(MS(100));
    let (resumed, ()) = tokio::join!(worker.resume(&ticket), async { client.resume() });
    drop(resumed.unwrap());
}

#[tokio::test(start_paused = true)]
async fn tickets_leave_no_pending_release_for_a_dead_node() {
    for fault in [SimCluster::crash, SimCluster::freeze] {
        let cluster = new_cluster(3);
        let locker = Locker::builder().sim(&cluster).connect().await.unwrap();
        fault(&cluster, 2);
        sleep(SECS(15)).await;
        for _ in 0..100 {
            let ticket = locker.acquire("x").await.unwrap().detach(HOUR).await.unwrap();
            locker.resume(&ticket).await.unwrap().release().await.unwrap();
            assert_eq!(locker.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
        }
        assert_eq!(locker.nodes()[2].owed_releases, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn listed_node_gets_the_release_when_it_returns() {
    let cluster = new_cluster(3);
    cluster.set_persistence(2, Persistence::Always);
    let (locker, ticket) = detached(&cluster).await;
    cluster.crash(2);
    sleep(SECS(1)).await;
    locker.resume(&ticket).await.unwrap().release().await.unwrap();

    cluster.restart(2);
    sleep(SECS(5)).await;
    assert_eq!(value(&cluster, 2), None);
}

#[tokio::test(start_paused = true)]
async fn failed_attempt_keeps_a_ticket_after_the_clocks_were_set_back() {
    let cluster = new_cluster(3);
    let process = cluster.client();
    let cut_off =
        Locker::builder().sim_client(&process).wait_timeout(SECS(1)).connect().await.unwrap();
    (0..2).for_each(|node| process.set_link(node, LinkFaults::partitioned()));
    (0..2).for_each(|node| cluster.jump_clock(node, -600_000));
    sleep(SECS(10)).await;

    let locker = Locker::builder().sim(&cluster).connect().await.unwrap();
    let ticket = locker.acquire("x").await.unwrap().detach(SECS(60)).await.unwrap();
    cut_off.resume(&ticket).await.unwrap_err();
    sleep(SECS(1)).await;
    assert_eq!(detached_on(&cluster), [0, 1, 2]);
    assert!((55_000..60_000).contains(&cluster.pttl(2, KEY)));
}

#[tokio::test(start_paused = true)]
async fn detach_outlasts_a_brief_stall() {
    let cluster = new_cluster(3);
    let locker = connect(&cluster).await;
    let guard = locker.acquire("r").await.unwrap();

    (0..3).for_each(|node| cluster.freeze(node));
    let thaw = async {
        sleep(MS(400)).await;
        (0..3).for_each(|node| cluster.thaw(node));
    };
    let (ticket, ()) = tokio::join!(guard.detach(HOUR), thaw);
    assert!(!locker.resume(&ticket.unwrap()).await.unwrap().is_lost());
}

#[tokio::test(start_paused = true)]
async fn detach_does_not_wait_long_for_a_frozen_minority() {
    // The node freezes before the renewal, or between that and the swap.
    for frozen_after in (0..5).map(MS) {
        let cluster = new_cluster(3);
        let guard = connect(&cluster).await.acquire("r").await.unwrap();
        let freeze = async {
            sleep(frozen_after).await;
            cluster.freeze(0);
        };
        let (ticket, ()) = tokio::join!(timeout(MS(500), guard.detach(HOUR)), freeze);
        assert_matches!(ticket, Ok(Ok(_)), "frozen after {frozen_after:?}");
    }
}
