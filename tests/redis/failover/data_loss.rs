//! Deployments that have lost all their data never pass for new ones, with default settings.

use quorumlock::Locker;

use crate::support::{
    deployment::{Cluster, Deployment, Sentinels, is_master, wait_for},
    quarantine::{assert_exclusive_after_data_loss, assert_long_ttl_needs_max_ttl},
};

/// Deletes all data and scripts, also on the replicas.
fn flush(deployment: &dyn Deployment) {
    for server in deployment.servers() {
        if is_master(server) {
            server.ok(&["FLUSHALL"]);
        }
        server.ok(&["SCRIPT", "FLUSH"]);
    }
}

async fn assert_exclusive(deployment: &dyn Deployment, url: &str) {
    let settings = || Locker::builder().urls(url);
    assert_exclusive_after_data_loss(settings, async || flush(deployment)).await;
    assert_long_ttl_needs_max_ttl(settings, async || flush(deployment)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn flush_behind_sentinel_allows_no_second_holder() {
    let sentinels = Sentinels::manual();
    assert_exclusive(&sentinels, &sentinels.url()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn flush_of_a_cluster_allows_no_second_holder() {
    let cluster = Cluster::manual(3);
    assert_exclusive(&cluster, &cluster.url()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn flush_of_a_sharded_cluster_allows_no_second_holder() {
    let cluster = Cluster::manual(3);
    assert_exclusive(&cluster, &format!("{}&shards=3", cluster.url())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn failover_to_an_empty_standby_allows_no_second_holder() {
    let sentinels = Sentinels::manual();
    let fail_over = async || {
        sentinels.settle();
        flush(&sentinels);
        let old_master = sentinels.agreed_master();
        sentinels.switch_by_hand();
        wait_for("a new master", || sentinels.master().is_some_and(|new| new != old_master));
    };
    assert_exclusive_after_data_loss(|| Locker::builder().urls(&sentinels.url()), fail_over).await;
}
