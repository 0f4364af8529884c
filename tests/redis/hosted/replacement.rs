//! An orchestrator replaces servers with empty ones while their holder keeps running.

use std::time::Duration;

use quorumlock::Locker;
use tokio::time::sleep;

use crate::support::{
    Fleet, Server,
    provider::{Provider, Quirk},
    quarantine::assert_exclusive_after_data_loss,
    timing::LIMIT,
};

/// Moves the addresses to empty standbys that have run for an hour, and ends the old ones after `overlap`.
async fn assert_one_holder(nodes: usize, overlap: Duration, end: fn(&Server)) {
    let old = Fleet::start(nodes);
    let new = Fleet::start(nodes);
    let uptime = [Quirk::ConstantInfoField("uptime_in_seconds", "3600")];
    let addresses: Vec<_> = (0..nodes).map(|node| Provider::start(&old[node], &uptime)).collect();
    let urls: Vec<_> = addresses.iter().map(Provider::url).collect();
    let builder = || Locker::builder().urls(&urls.join(",")).connect_timeout(LIMIT);
    builder().new_fleet().connect().await.unwrap().wait_until_ready().await.unwrap();
    let holder = builder().connect().await.unwrap();
    let guard = holder.acquire("r").await.unwrap();

    addresses.iter().zip(&new).for_each(|(address, server)| address.move_to(server));
    let end_old_servers = async {
        sleep(overlap).await;
        (0..nodes).for_each(|node| end(&old[node]));
    };
    let compete = async {
        let rival = builder().connect().await.unwrap();
        rival.acquire("other").await.unwrap().release().await.unwrap();
        assert!(rival.try_acquire("r").await.is_err() || guard.is_lost(), "two holders");
    };
    tokio::join!(end_old_servers, compete);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replacement_of_a_server_that_goes_silent_has_one_holder() {
    assert_one_holder(1, Duration::ZERO, Server::freeze).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replacement_of_a_server_that_stops_later_has_one_holder() {
    assert_one_holder(1, Duration::from_secs(2), Server::kill).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replacement_of_a_whole_quorum_has_one_holder() {
    assert_one_holder(3, Duration::ZERO, Server::freeze).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn old_and_empty_standby_outwaits_a_holder_that_is_cut_off() {
    let server = Server::start();
    let address =
        Provider::start(&server, &[Quirk::ConstantInfoField("uptime_in_seconds", "3600")]);
    let settings = || Locker::builder().urls(&address.url());
    assert_exclusive_after_data_loss(settings, async || server.restart()).await;
}
