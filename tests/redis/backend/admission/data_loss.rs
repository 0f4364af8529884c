//! Servers that have lost all their data never pass for new ones, with default settings.

use quorumlock::Locker;

use crate::support::{
    Fleet, Server,
    client::used_fleet,
    quarantine::{assert_exclusive_after_data_loss, assert_long_ttl_needs_max_ttl},
    timing::{GENEROUS_TIMEOUT, LIMIT},
};

fn flush_with_scripts(server: &Server) {
    server.ok(&["FLUSHALL"]);
    server.ok(&["SCRIPT", "FLUSH"]);
}

async fn assert_exclusive_after(loss: fn(&Server)) {
    let check = async |nodes| {
        let fleet = Fleet::start(nodes);
        let settings = || Locker::builder().urls(&fleet.urls().join(","));
        assert_exclusive_after_data_loss(settings, async || fleet.iter().for_each(loss)).await;
    };
    tokio::join!(check(1), check(3));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn empty_restart_on_localhost_allows_no_second_holder() {
    assert_exclusive_after(Server::restart).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn flush_of_data_and_scripts_allows_no_second_holder() {
    assert_exclusive_after(flush_with_scripts).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn flush_under_a_running_holder_allows_no_second_holder() {
    let check = async |nodes| {
        let fleet = used_fleet(nodes);
        let settings = || {
            let builder = Locker::builder().urls(&fleet.urls().join(","));
            builder.node_timeout(GENEROUS_TIMEOUT).connect_timeout(LIMIT)
        };
        let holder = settings().connect().await.unwrap();
        let held = holder.acquire("r").await.unwrap();
        fleet.iter().for_each(flush_with_scripts);

        let rival = settings().connect().await.unwrap();
        let attempt = rival.try_acquire("r").await;
        assert!(attempt.is_err() || held.is_lost(), "two holders on {nodes} nodes");
    };
    tokio::join!(check(1), check(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn long_ttl_needs_max_ttl() {
    for nodes in [1, 3] {
        let fleet = Fleet::start(nodes);
        let settings = || Locker::builder().urls(&fleet.urls().join(","));
        let restart = async || fleet.iter().for_each(Server::restart);
        assert_long_ttl_needs_max_ttl(settings, restart).await;
    }
}
