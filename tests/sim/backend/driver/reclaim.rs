//! Holders keep their locks when the nodes lose their data, and never at the cost of a second holder.

use std::assert_matches;

use futures::future::join_all;
use quorumlock::{
    LockOptions, Locker, ReleaseError,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    fixture::{connect_with, new_cluster, patient, process_with, seeded_cluster},
    support::timing::{MS, SECS},
};

const KEY: &str = "quorumlock:lock:x";

fn restart(cluster: &SimCluster, node: usize) {
    cluster.crash(node);
    cluster.restart(node);
}

#[derive(Clone, Copy, Debug)]
enum Loss {
    Restart { down_ms: u64 },
    Flush,
    Failover,
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn holder_keeps_its_lock_and_waiters_keep_waiting() {
    let (quick, slow) = (Loss::Restart { down_ms: 0 }, Loss::Restart { down_ms: 4_900 });
    let cases: [(usize, &[Loss]); 7] = [
        (1, &[quick]),
        (1, &[slow]),
        (1, &[Loss::Flush]),
        (1, &[Loss::Flush, quick, Loss::Flush]),
        (2, &[Loss::Failover]),
        (3, &[slow]),
        (3, &[Loss::Flush]),
    ];
    for ((nodes, losses), phase) in
        cases.into_iter().flat_map(|case| (0..7).map(move |phase| (case, phase)))
    {
        let cluster = if nodes == 2 {
            SimCluster::deployment(2, phase)
        } else {
            seeded_cluster(nodes, phase)
        };
        cluster.send_together(if phase % 2 == 0 { 1 } else { 128 });
        let ((_, holder), (_, waiter)) =
            (process_with(&cluster, patient()).await, process_with(&cluster, patient()).await);
        let (guard, other) =
            (holder.acquire_fenced("x").await.unwrap(), holder.acquire("y").await.unwrap());
        let waits = tokio::spawn(async move { waiter.acquire_fenced("x").await.unwrap() });
        sleep(MS(4_000 + phase * 500)).await;
        for loss in losses {
            match *loss {
                Loss::Failover => cluster.fail_over(1),
                Loss::Flush => (0..nodes).for_each(|node| cluster.flush_all(node)),
                Loss::Restart { down_ms } => {
                    (0..nodes).for_each(|node| cluster.crash(node));
                    sleep(MS(down_ms)).await;
                    (0..nodes).for_each(|node| cluster.restart(node));
                }
            }
            sleep(MS(phase * 700)).await;
        }
        assert!(holder.try_acquire("new").await.is_err(), "new locks wait for the quarantine");
        sleep(SECS(25)).await;
        assert!(
            !guard.is_lost() && !other.is_lost() && !waits.is_finished(),
            "{nodes} {losses:?} {phase}"
        );
        let token = guard.token();
        guard.release().await.unwrap();
        assert!(timeout(MS(50), waits).await.expect("a hand-off").unwrap().token() > token);
    }
}

#[tokio::test(start_paused = true)]
async fn short_body_succeeds_although_the_server_lost_its_key() {
    for lose in [restart, SimCluster::flush_all] {
        let cluster = new_cluster(1);
        let (_, locker) = process_with(&cluster, patient()).await;
        let guard = locker.acquire("y").await.unwrap();
        let body = async |_: &_| {
            lose(&cluster, 0);
            sleep(MS(100)).await;
            Ok::<_, Box<dyn std::error::Error>>(7)
        };
        assert_eq!(locker.run("x", body).await.unwrap(), 7);
        assert_matches!(guard.release().await, Err(ReleaseError::Unconfirmed { .. }));
        assert_eq!(locker.nodes()[0].owed_releases, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn force_release_during_a_quarantine_is_not_undone() {
    let cluster = new_cluster(1);
    let ((process, locker), (_, operator)) =
        (process_with(&cluster, patient()).await, process_with(&cluster, patient()).await);
    let guard = locker.acquire_fenced("x").await.unwrap();
    restart(&cluster, 0);
    sleep(SECS(4)).await;
    let holder = operator.holder("x").await.unwrap().expect("a reclaimed lock");
    assert_eq!(operator.force_release("x", &holder).await.unwrap().done(), 1);
    process.reset_link(0);
    sleep(SECS(4)).await;
    assert!(guard.is_lost() && !cluster.keys(0).contains_key(KEY));
}

/// The holder cannot tell this from two plain restarts, so only the fence protects the resource.
#[tokio::test(start_paused = true)]
async fn data_loss_undoes_a_force_release_that_the_holder_has_not_noticed() {
    let cluster = new_cluster(3);
    let (_, locker) = process_with(&cluster, patient()).await;
    let (_, rival) = process_with(&cluster, patient()).await;
    let freed = locker.acquire_fenced("x").await.unwrap();
    restart(&cluster, 0);
    sleep(SECS(1)).await;
    let holder = rival.holder("x").await.unwrap().unwrap();
    rival.force_release("x", &holder).await.unwrap();
    let successor = rival.try_acquire_fenced("x").await.unwrap();

    restart(&cluster, 1);
    sleep(SECS(30)).await;
    assert!(!freed.is_lost() && successor.is_lost());
    assert!(freed.token() < successor.token());
}

#[tokio::test(start_paused = true)]
async fn holder_does_not_reclaim_after_another_client_bootstrapped_the_server() {
    for pause in [SECS(0), SECS(4)] {
        let cluster = new_cluster(1);
        let (process, locker) = process_with(&cluster, patient()).await;
        let guard = locker.acquire("x").await.unwrap();
        process.pause();
        restart(&cluster, 0);
        connect_with(&cluster, patient())
            .await
            .try_acquire("x")
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
        process.resume();
        sleep(pause + MS(50)).await;
        assert!(guard.release().await.unwrap_err().is_lost());
    }
}

#[tokio::test(start_paused = true)]
async fn release_during_a_quarantine_hands_nothing_off_and_leaves_no_key() {
    // Some of these releases follow the extension that finds no key, and precede its reply.
    for release_at in (3_200..3_500).step_by(20) {
        let cluster = new_cluster(1);
        let ((process, holder), (_, waiter)) =
            (process_with(&cluster, patient()).await, process_with(&cluster, patient()).await);
        let guard = holder.acquire("x").await.unwrap();
        let waits = tokio::spawn(async move { waiter.acquire("x").await.unwrap() });
        process.set_link(0, LinkFaults::latency(20, 20));
        restart(&cluster, 0);
        let restarted = Instant::now();
        sleep(MS(release_at)).await;
        drop(guard);
        sleep(MS(500)).await;
        assert!(!cluster.keys(0).contains_key(KEY), "{release_at}");
        drop(waits.await.unwrap());
        assert!(restarted.elapsed() > SECS(10));
    }
}

/// Another owner may count this node, and could reclaim it too.
#[tokio::test(start_paused = true)]
async fn holder_without_a_vote_does_not_reclaim() {
    let cluster = new_cluster(3);
    let (_, locker) = process_with(&cluster, patient()).await;
    cluster.set_key(2, KEY, Some("another"), Some(SECS(60)));
    let guard = locker.acquire("x").await.unwrap();
    sleep(SECS(1)).await;
    restart(&cluster, 2);
    sleep(SECS(9)).await;
    assert!(!cluster.keys(2).contains_key(KEY) && !guard.is_lost());
}

/// The reclaim is delayed until another client holds the lock and the node has lost its data again.
#[tokio::test(start_paused = true)]
async fn late_reclaim_sets_no_key() {
    for cut in (0..200).step_by(20) {
        let cluster = new_cluster(1);
        cluster.allow_client_kill(0, false);
        let ((process, holder), (_, other)) =
            (process_with(&cluster, patient()).await, process_with(&cluster, patient()).await);
        let first = holder.acquire("x").await.unwrap();
        process.set_link(0, LinkFaults::latency(30, 30));
        restart(&cluster, 0);
        sleep(MS(3_250 + cut)).await;
        let mut blocked = LinkFaults::default();
        blocked.block_requests = true;
        process.set_link(0, blocked);
        let second = other.acquire("x").await.unwrap();
        cluster.flush_all(0);
        other.try_acquire("other").await.unwrap_err();
        sleep(MS(100)).await;
        process.set_link(0, LinkFaults::default());
        for _ in 0..50 {
            sleep(MS(1)).await;
            assert_ne!(cluster.keys(0).get(KEY), Some(&first.owner_id().to_string()), "{cut}");
        }
        sleep(SECS(20)).await;
        second.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_that_die_with_a_vote_do_not_keep_it_from_the_holder() {
    for batch in [1, 128] {
        let cluster = new_cluster(3);
        cluster.send_together(batch);
        let (_, locker) = process_with(&cluster, patient()).await;
        cluster.set_key(2, KEY, Some("a dead waiter"), Some(SECS(5)));
        let guard = locker.acquire("x").await.unwrap();
        for _ in 0..30 {
            let (process, waiter) = process_with(&cluster, patient()).await;
            // The process dies before it receives a reply, so it never offers its vote.
            timeout(MS(1), join_all(["x", "other"].map(|name| waiter.acquire(name)))).await.ok();
            process.kill();
            sleep(MS(300)).await;
        }
        assert_eq!(cluster.keys(2).get(KEY), Some(&guard.owner_id().to_string()), "{batch}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_is_down_is_owed_no_release() {
    let cluster = new_cluster(3);
    let (_, locker) = process_with(&cluster, patient()).await;
    cluster.crash(2);
    sleep(SECS(1)).await;
    let names: Vec<String> = (0..50).map(|n| format!("lock{n}")).collect();
    let mut guards =
        join_all(names.iter().map(async |name| locker.acquire(name).await.unwrap())).await;
    sleep(SECS(8)).await;
    guards[0].extend(SECS(10)).await.unwrap();
    drop(guards);
    sleep(SECS(1)).await;
    assert_eq!(locker.nodes()[2].owed_releases, 0);
}

#[tokio::test(start_paused = true)]
async fn short_ttl_is_renewed() {
    let cluster = new_cluster(3);
    let (_, locker) = process_with(&cluster, patient()).await;
    for ttl in [30, 100, 110] {
        let guard =
            locker.with_options(LockOptions::new().ttl(MS(ttl))).acquire("x").await.unwrap();
        sleep(SECS(1)).await;
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn release_hands_nothing_to_a_waiter_from_before_the_quarantine() {
    let cluster = new_cluster(1);
    let ((_, holder), (_, waiter)) =
        (process_with(&cluster, patient()).await, process_with(&cluster, patient()).await);
    let guard = holder.acquire("x").await.unwrap();
    let waits = tokio::spawn(async move { waiter.acquire("x").await.unwrap() });
    sleep(MS(100)).await;
    cluster.delete_key(0, "quorumlock:marker");
    assert!(holder.try_acquire("y").await.is_err());
    sleep(MS(100)).await;
    cluster.start_trace();
    guard.release().await.unwrap();
    sleep(MS(1)).await;
    let trace = cluster.take_trace();
    assert!(!trace.contains("Pushed") && !waits.is_finished(), "{trace}");
}

/// Lets an acquisition fail, and with it the inspection that follows.
async fn reject_briefly(cluster: &SimCluster, locker: &Locker) {
    cluster.set_error(0, Some("NOPERM this user has no permissions to run this command"));
    tokio::join!(locker.try_acquire("y"), sleep(MS(40))).0.unwrap_err();
    cluster.set_error(0, None);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn holder_reclaims_its_lock_after_a_rejected_inspection() {
    // The next inspection precedes, overlaps or follows the first renewal.
    for start_ms in (3_080..3_140).step_by(3) {
        for has_other_client in [false, true] {
            let cluster = seeded_cluster(1, start_ms);
            let ((process, locker), (_, other)) =
                (process_with(&cluster, patient()).await, process_with(&cluster, patient()).await);
            let guard = locker.acquire("x").await.unwrap();
            process.set_link(0, LinkFaults::latency(5, 5));
            let start = sleep(MS(start_ms));
            sleep(SECS(3)).await;
            cluster.flush_all(0);
            if has_other_client {
                // This starts the quarantine, so the holder need not write the marker.
                other.try_acquire("z").await.unwrap_err();
            }
            start.await;
            reject_briefly(&cluster, &locker).await;
            assert!(timeout(SECS(8), guard.lost()).await.is_err(), "{start_ms} {has_other_client}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_detects_a_deleted_key_despite_a_rejected_inspection() {
    let cluster = new_cluster(1);
    let (_, locker) = process_with(&cluster, patient()).await;
    let guard = locker.acquire("x").await.unwrap();
    cluster.delete_key(0, KEY);
    sleep(MS(3_200)).await;
    reject_briefly(&cluster, &locker).await;
    timeout(MS(200), guard.lost()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn renewal_detects_a_deleted_key_while_marker_writes_are_rejected() {
    let cluster = new_cluster(1);
    let (_, locker) = process_with(&cluster, patient()).await;
    let guard = locker.acquire("x").await.unwrap();
    cluster.delete_key(0, KEY);
    cluster.deny_command(0, "SET");
    locker.with_options(LockOptions::new().ttl(SECS(30))).try_acquire("y").await.unwrap_err();
    timeout(SECS(4), guard.lost()).await.unwrap();
}
