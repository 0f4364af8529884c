//! Time to the first lock, including on servers shared with other clients.

use std::time::Duration;

use quorumlock::LockerBuilder;
use tokio::time::{Instant, sleep};

use crate::support::{
    Fleet, Proxy, Reply,
    checks::{all_vote, is_idle, node},
    client::{builder, connect_all},
    futures::eventually_async,
    timing::LIMIT,
};

const LONG: Duration = Duration::from_mins(1);

/// Simulates a short-lived program that locks once.
async fn program(builder: LockerBuilder) {
    let locker = builder.connect().await.expect("a connection");
    let guard = locker.acquire("orders:42").await.expect("a lock");
    guard.release().await.expect("released");
    locker.shutdown().await;
}

fn ok(reply: &Reply) {
    assert_eq!(*reply, Reply::Text("OK".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_with_different_max_ttls_share_servers() {
    let fleet = Fleet::start(3);
    for max_ttl in [5, 15, 3_600, 5] {
        let builder = builder().ttl(Duration::from_secs(4));
        program(builder.nodes(fleet.urls()).max_ttl(Duration::from_secs(max_ttl))).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn node_rejecting_writes_leaks_no_scripts_and_recovers() {
    let fleet = Fleet::start(3);
    let ttl = Duration::from_secs(4);
    let builder = || builder().ttl(ttl).max_ttl(ttl).nodes(fleet.urls());
    let clients = [builder().connect().await.unwrap(), builder().connect().await.unwrap()];
    fleet[1].restart();
    fleet[1].command(&["CONFIG", "SET", "maxmemory", "1"]);
    let scripts = || fleet[1].info("memory")["number_of_cached_scripts"].parse::<u64>().unwrap();
    let refuses = || clients.iter().all(|client| node(client, 1).state.to_string().contains("OOM"));
    eventually_async("the refusal to be reported", LIMIT, refuses).await;
    let before = scripts();
    for _ in 0..30 {
        clients[0].acquire("r").await.unwrap().release().await.unwrap();
        sleep(Duration::from_millis(100)).await;
    }
    assert!(scripts() <= before + 2, "{} after {before}", scripts());
    ok(&fleet[1].command(&["CONFIG", "SET", "maxmemory", "0"]));
    eventually_async("its vote", LIMIT + ttl, || clients.iter().all(all_vote)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_clients_and_admissions_of_a_process_share_one_set_of_scripts() {
    let fleet = Fleet::start(3);
    let scripts = || fleet[1].info("memory")["number_of_cached_scripts"].parse::<u64>().unwrap();
    let run = async || {
        let locker = connect_all(builder().nodes(fleet.urls())).await;
        locker.acquire("r").await.unwrap().release().await.unwrap();
        locker.acquire_fenced("r").await.unwrap().release().await.unwrap();
        locker.shutdown().await;
    };
    run().await;
    let first = scripts();
    assert!(first <= 10, "{first}");
    for _ in 0..5 {
        fleet.iter().for_each(|server| ok(&server.command(&["FLUSHALL"])));
        run().await;
    }
    assert_eq!(scripts(), first);
}

// Servers may close idle connections.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_connection_that_was_closed_is_opened_again_within_the_call() {
    let fleet = Fleet::start(3);
    let locker = connect_all(builder().nodes(fleet.urls())).await;
    for round in 0..20 {
        // The previous round returned at a quorum.
        let is_settled = || {
            all_vote(&locker)
                && is_idle(&locker)
                && fleet.iter().all(|server| server.clients() == 1)
        };
        eventually_async("all nodes to reconnect", LIMIT, is_settled).await;
        for server in &fleet {
            assert_eq!(server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]).into_int(), 1);
        }
        // Before and after the client has noticed.
        sleep(Duration::from_millis(round % 4)).await;
        if round % 2 == 0 {
            let guard = locker.try_acquire("r").await.expect("a lock");
            guard.release().await.expect("released");
        } else {
            let guard = locker.try_acquire_fenced("r").await.expect("a lock");
            guard.release().await.expect("released");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connected_client_promptly_marks_a_restarted_node_with_its_max_ttl() {
    let fleet = Fleet::start(3);
    let proxy = Proxy::start(fleet[1].port());
    let urls = [fleet[0].url(), proxy.url(), fleet[2].url()];
    let locker = connect_all(builder().max_ttl(LONG).nodes(urls)).await;
    proxy.cut();
    fleet[1].kill();
    let time_to_next_attempt = async || {
        let (started, before) = (Instant::now(), proxy.connections());
        eventually_async("a connection attempt", LIMIT, || proxy.connections() > before).await;
        started.elapsed()
    };
    // Let the reconnect backoff reach its cap.
    for _ in 0..10 {
        time_to_next_attempt().await;
    }
    // Use the shortest interval, because the machine may be busy.
    let mut shortest = Duration::MAX;
    for _ in 0..5 {
        shortest = shortest.min(time_to_next_attempt().await);
    }
    assert!(shortest < Duration::from_millis(700), "{shortest:?}");

    fleet[1].restart();
    proxy.pass();
    eventually_async("its marker", LIMIT, || fleet[1].exists("quorumlock:marker")).await;
    let marker = fleet[1].get("quorumlock:marker").expect("a marker");
    assert!(marker.contains("max_ttl_ms: 60000"), "{marker}: {locker:?}");
}
