//! One server, or an address that moves to another server.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::{FenceConnection, fenced::redis::Fence};
use tokio::time::{Instant, sleep, timeout};

use super::{TOKEN, Workload, lose_reply, write_error};
use crate::support::{
    Proxy, Server, eventually,
    timing::{LIMIT, MS},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_recover_from_a_restart() {
    let server = Server::start();
    let workload = Workload::start(&server.url());
    server.kill();
    workload.wait_for_error();
    server.restart();
    workload.finish([&server]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn calls_recover_from_a_freeze() {
    let server = Server::start();
    let workload = Workload::start(&server.url());
    server.freeze();
    // Also outlasts an attempt to reconnect.
    sleep(Duration::from_secs(8)).await;
    workload.wait_for_error();
    server.thaw();
    workload.finish([&server]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_is_not_repeated_after_a_lost_reply() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let redis = FenceConnection::new(&proxy.url()).unwrap().timeout(Duration::MAX);
    lose_reply(&redis, &server, &proxy, "a").await;
}

/// Makes the address lead to a new master, and then disables the old one with `depose`.
async fn move_address(depose: fn(old: &Server, new: &Server)) {
    let [old, new] = [Server::start(), Server::start()];
    let proxy = Proxy::start(old.port());
    let workload = Workload::start(&proxy.url());

    proxy.retarget(new.port());
    depose(&old, &new);
    workload.finish([&new]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_client_leaves_a_demoted_master() {
    move_address(|old, new| old.ok(&["REPLICAOF", "127.0.0.1", &new.port().to_string()])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_client_leaves_a_master_without_replicas() {
    // Redis 6 exempts scripts from `min-replicas-to-write`.
    if !Server::start().is_at_least(7) {
        return;
    }
    move_address(|old, _| old.ok(&["CONFIG", "SET", "min-replicas-to-write", "1"])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn busy_client_leaves_a_silent_master() {
    move_address(|old, _| old.freeze()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_whose_calls_are_cancelled_leaves_a_silent_master() {
    let [old, new] = [Server::start(), Server::start()];
    let proxy = Proxy::start(old.port());
    let redis = FenceConnection::new(&proxy.url()).unwrap().timeout(MS(500));
    let fence = Fence::of("a");
    let write_until_accepted = async || {
        while !matches!(timeout(MS(100), fence.set(&redis, "a", "x", TOKEN)).await, Ok(Ok(()))) {}
    };
    timeout(LIMIT, write_until_accepted()).await.unwrap();

    proxy.retarget(new.port());
    old.freeze();
    timeout(LIMIT, write_until_accepted()).await.unwrap();
    assert!(new.exists("a"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_attempt_outlives_the_calls_that_time_out() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let redis = FenceConnection::new(&proxy.url()).unwrap().timeout(MS(10));
    proxy.hold();
    for _ in 0..3 {
        let error = write_error(&redis, "a").await;
        assert!(error.contains("timed out after 10ms"), "{error}");
    }

    eventually("a connection", LIMIT, || proxy.held_bytes() > 0);
    proxy.pass();
    eventually("the handshake", LIMIT, || server.calls("hello") > 0);
    assert_eq!(proxy.open(), 1);
    assert!(!server.exists("a"), "a call was sent after its timeout");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lasting_refusal_causes_no_storm_of_connections() {
    let server = Server::with_args(&["--min-replicas-to-write", "1"]);
    // Redis 6 exempts scripts from that setting.
    if !server.is_at_least(7) {
        return;
    }
    let redis = FenceConnection::new(&server.url()).unwrap().timeout(LIMIT);
    let started = Instant::now();
    for _ in 0..5 {
        join_all((0..20).map(|_| write_error(&redis, "a"))).await;
    }

    let allowed = 1 + started.elapsed().as_millis() / 100;
    assert!(u128::from(server.total_connections()) <= allowed, "{}", server.total_connections());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_clone_closes_the_connection() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let redis = FenceConnection::new(&proxy.url()).unwrap().timeout(LIMIT);
    let clone = redis.clone();
    Fence::of("a").claim(&redis, TOKEN).await.unwrap();
    drop(redis);
    Fence::of("a").claim(&clone, TOKEN).await.unwrap();
    assert_eq!(proxy.connections(), 1);

    drop(clone);
    eventually("the connection to close", LIMIT, || proxy.open() == 0);
}
