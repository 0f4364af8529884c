//! The eviction count reveals the loss of unmirrored locks, whatever the current policy.

use quorumlock::{
    Locker, NodeState,
    sim::{Persistence, SimCluster},
};
use tokio::time::sleep;

use crate::{
    fixture::{connect_with, new_cluster},
    support::{quarantine::connect_despite_quarantine, timing::SECS},
};

const MARKER: &str = "quorumlock:marker";

/// Evicts the chosen keys between two inspections, and leaves the server with `policy`.
fn evict(cluster: &SimCluster, are_locks_chosen: bool, policy: &str) {
    cluster.set_eviction_policy(0, "volatile-lru");
    cluster.evict(0, |_| are_locks_chosen);
    cluster.set_eviction_policy(0, policy);
}

fn is_quarantined(locker: &Locker) -> bool {
    matches!(locker.nodes()[0].state, NodeState::Quarantined { .. })
}

fn restart(cluster: &SimCluster) {
    cluster.crash(0);
    cluster.restart(0);
}

#[tokio::test(start_paused = true)]
async fn eviction_around_a_policy_change_starts_a_quarantine() {
    for (policy, cause) in
        [("volatile-lru", "it evicted keys"), ("noeviction", "count has changed")]
    {
        let cluster = new_cluster(1);
        let connect = async || {
            Locker::builder().sim(&cluster).ttl(SECS(60)).max_ttl(SECS(60)).connect().await.unwrap()
        };
        let (holder, rival) = (connect().await, connect().await);
        let guard = holder.acquire_fenced("x").await.unwrap();
        evict(&cluster, true, policy);
        sleep(SECS(6)).await;
        let error = rival.try_acquire("x").await.unwrap_err().to_string();
        assert!(error.contains(cause), "{policy}: {error}");
        sleep(SECS(70)).await;
        assert!(guard.is_lost(), "{policy}");
        assert!(rival.try_acquire_fenced("x").await.unwrap().token() > guard.token());
    }
}

#[tokio::test(start_paused = true)]
async fn marker_without_a_count_is_adopted_only_if_no_lock_can_have_been_evicted() {
    for (has_evicted, policy, is_adopted) in
        [(false, "volatile-lru", true), (true, "noeviction", true), (true, "volatile-lru", false)]
    {
        let cluster = new_cluster(1);
        connect_with(&cluster, Locker::builder()).await.shutdown().await;
        let released = cluster.keys(0)[MARKER].replace("\nevicted_keys: 0", "");
        cluster.set_key(0, MARKER, Some(&released), None);
        if has_evicted {
            evict(&cluster, false, policy);
        }
        cluster.set_eviction_policy(0, policy);
        let locker = connect_despite_quarantine(Locker::builder().sim(&cluster)).await;
        assert_eq!(locker.is_ready(), is_adopted, "{has_evicted} {policy}");
        assert!(cluster.keys(0)[MARKER].contains("\nevicted_keys: "));
        sleep(SECS(16)).await;
        assert!(locker.is_ready());
    }
}

#[tokio::test(start_paused = true)]
async fn evictions_before_the_admission_do_not_prevent_reclaiming() {
    let cluster = new_cluster(1);
    evict(&cluster, false, "noeviction");
    let locker = connect_with(&cluster, Locker::builder()).await;
    let guard = locker.acquire("x").await.unwrap();
    cluster.flush_all(0);
    sleep(SECS(30)).await;
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn trusted_restart_skips_the_quarantine_unless_a_lock_may_have_been_evicted() {
    for (policy, is_mirrored, is_trusted) in
        [("noeviction", false, true), ("volatile-lru", true, true), ("volatile-lru", false, false)]
    {
        let cluster = new_cluster(1);
        cluster.set_persistence(0, Persistence::Always);
        cluster.set_eviction_policy(0, policy);
        if !is_mirrored {
            cluster.deny_command(0, "HSET");
        }
        if is_trusted {
            evict(&cluster, false, policy);
        }
        let locker = Locker::builder().sim(&cluster).trust_durability().connect().await.unwrap();
        let _guard = locker.acquire("x").await.unwrap();
        // The restart resets the count before any client has read it.
        cluster.evict(0, |_| true);
        restart(&cluster);
        sleep(SECS(1)).await;
        assert_eq!(is_quarantined(&locker), !is_trusted, "{policy} {is_mirrored}");
        locker.try_acquire("x").await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn trusted_restart_that_reverts_the_policy_starts_a_quarantine() {
    let cluster = new_cluster(1);
    cluster.set_persistence(0, Persistence::Always);
    let locker = Locker::builder()
        .sim(&cluster)
        .ttl(SECS(60))
        .max_ttl(SECS(60))
        .trust_durability()
        .connect()
        .await
        .unwrap();
    let _guard = locker.acquire("x").await.unwrap();
    cluster.set_eviction_policy(0, "volatile-lru");
    sleep(SECS(6)).await;
    evict(&cluster, true, "noeviction");
    restart(&cluster);
    sleep(SECS(1)).await;
    assert!(is_quarantined(&locker));
}
