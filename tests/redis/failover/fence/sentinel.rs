//! Failovers under Sentinel.

use quorumlock::{FenceConnection, fenced::redis::Fence};
use tokio::time::timeout;

use super::{TOKEN, fail_over_by_hand, lose_master, write_error};
use crate::support::{
    Server,
    acl::set_user,
    deployment::{Deployment, Sentinels, wait_for},
    timing::LIMIT,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn calls_recover_from_a_killed_master() {
    lose_master(Sentinels::fast(), Server::kill).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn calls_recover_from_a_silent_master() {
    lose_master(Sentinels::fast(), Server::freeze).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn calls_recover_from_a_manual_failover() {
    fail_over_by_hand(Sentinels::manual()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_to_a_deposed_master_is_not_acknowledged() {
    let sentinels = Sentinels::manual();
    let redis = FenceConnection::new(&sentinels.url()).unwrap().timeout(LIMIT);
    let fence = Fence::of("a");
    fence.set(&redis, "a", "before", TOKEN).await.unwrap();

    // The sentinels cannot demote the old master, so it keeps accepting writes.
    set_user(&sentinels.servers()[0], "default", &["-slaveof", "-replicaof"]);
    sentinels.switch_by_hand();
    wait_for("a new master", || sentinels.master().is_some_and(|master| master != 0));

    write_error(&redis, "a").await;
    assert_eq!(sentinels.servers()[0].get("a").as_deref(), Some("failed"));
    // Calls can fail until the sentinels have read the new master's ID.
    let write = async { while fence.set(&redis, "a", "after", TOKEN).await.is_err() {} };
    timeout(LIMIT, write).await.unwrap();
    assert_eq!(sentinels.master_server().get("a").as_deref(), Some("after"));

    sentinels.sentinels()[1..].iter().for_each(Server::kill);
    let error = write_error(&redis, "a").await;
    assert!(error.contains("no quorum on the current master"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_server_at_the_dead_masters_address_is_not_written_to() {
    let user = "data on >pw ~* -@all +evalsha +eval +type +get +set +hget +hset +info +select";
    let user: Vec<&str> = user.split(' ').collect();
    let ours = Sentinels::manual();
    set_user(&ours.servers()[0], user[0], &user[1..]);
    // Only the client can log in. Sentinels would adopt the server if they could read its run ID.
    let foreign = Server::with_args(&[&["--requirepass", "other", "--user"], &*user].concat());
    let url = format!("{}&db=2", ours.url().replace("://", "://data:pw@"));
    let connect = || FenceConnection::new(&url).unwrap().timeout(LIMIT);
    Fence::of("a").set(&connect(), "a", "ours", TOKEN).await.unwrap();

    ours.servers()[0].kill();
    ours.wait_until_master_is_missed();
    foreign.restart_on(ours.servers()[0].port());

    let error = write_error(&connect(), "a").await;
    assert!(error.contains("not the master that its peers know"), "{error}");
    assert_eq!(foreign.calls("evalsha"), 0);
}
