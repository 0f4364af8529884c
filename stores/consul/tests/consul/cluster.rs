//! The conformance suite, and failures of servers.

use std::{cell::RefCell, rc::Rc, time::Duration};

use quorumlock::{
    conformance::Suite,
    store::{Entry, Probe, Store},
};
use quorumlock_consul::ConsulStore;
use serde_json::json;
use tokio::time::timeout;

use crate::server::{HOUR, SECOND, Server, assert_contended, eventually, lock, locker, renewed};

async fn suite() -> Suite<ConsulStore> {
    // The suite runs dozens of clients from one address.
    let server = Server::start(json!({ "limits": { "http_max_conns_per_client": 2_000 } })).await;
    let (builder, server) = (server.store(), Rc::new(RefCell::new(server)));
    let store = Rc::new(builder.clone().build().unwrap());
    let restart = move || {
        server.borrow_mut().restart();
        let store = Rc::clone(&store);
        async move {
            eventually("a restart", async || store.probe(&Probe::default()).await.is_ok()).await;
        }
    };
    Suite::new(move || builder.clone().build().unwrap()).disruption(restart)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conformance_suite_passes() {
    suite().await.run().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_finds_no_violation() {
    // The README's measurement for `try_acquire` at the default TTL, and the default margin.
    suite().await.chaos_takeover(36 * SECOND).chaos(Duration::ZERO).await.unwrap();
}

/// Returns three voters, the leader first.
async fn three_servers() -> [Server; 3] {
    let mut settings = json!({ "bootstrap_expect": 3, "performance": { "raft_multiplier": 3 } });
    let first = Server::spawn(settings.clone());
    settings["retry_join"] = json!([first.gossip]);
    settings["retry_interval"] = json!("200ms");
    let mut servers = [first, Server::spawn(settings.clone()), Server::spawn(settings)];
    for server in &servers {
        server.ready().await;
    }
    eventually("three voters", async || {
        let Some(raft) = servers[0].get("operator/raft/configuration").await else { return false };
        raft["Servers"].as_array().unwrap().iter().filter(|peer| peer["Voter"] == true).count() == 3
    })
    .await;
    let leader = servers[0].get("status/leader").await.unwrap();
    servers.sort_by_key(|server| leader != server.raft);
    servers
}

#[tokio::test]
async fn lock_survives_a_leader_election() {
    let [mut leader, second, third] = three_servers().await;
    let holder = locker(second.store()).ttl(45 * SECOND).connect().await.unwrap();
    let rival = locker(third.store()).connect().await.unwrap();
    let guard = holder.acquire_fenced("lock").await.unwrap();

    leader.kill();
    for server in [&second, &third] {
        eventually("a new leader", async || {
            server.get("status/leader").await.is_some_and(|new| new != "" && new != leader.raft)
        })
        .await;
        server.ready().await;
    }
    assert_contended(&rival, "lock").await;
    renewed(&guard).await;
    assert_contended(&rival, "lock").await;
    let token = guard.token();
    guard.release().await.unwrap();
    assert!(rival.acquire_fenced("lock").await.unwrap().token() > token);
}

#[tokio::test]
async fn leader_without_a_quorum_serves_no_read_and_fails_the_probe() {
    let [leader, second, third] = three_servers().await;
    let store: ConsulStore = leader.store().build().unwrap();
    let record = Entry::new(None, HOUR, "");
    store.put("key", None, &record).await.unwrap().unwrap();
    drop((second, third));

    // The leader would serve default reads until its lease ends.
    let write = timeout(SECOND / 5, store.put("other", None, &record)).await;
    assert!(!matches!(write, Ok(Ok(_))), "{write:?}");
    let (read, list) =
        tokio::join!(timeout(SECOND, store.get("key")), timeout(SECOND, store.list("key")));
    assert!(!matches!(read, Ok(Ok(_))), "{read:?}");
    assert!(!matches!(list, Ok(Ok(_))), "{list:?}");

    eventually("no leader", async || leader.get("status/leader").await.unwrap() == "").await;
    let error = store.probe(&Probe::default()).await.unwrap_err();
    assert_eq!(error.to_string(), "the Consul cluster has no leader");
}

#[tokio::test]
async fn holder_renews_while_a_restarted_server_repeats_an_old_lock_delay() {
    let mut server = Server::start(json!({})).await;
    let store = server.store().share_lock("job", "service").build().unwrap();
    let (key, entry) = ("app/lock/job", lock("b", HOUR));
    store.put(key, None, &lock("a", 10 * SECOND)).await.unwrap().unwrap();
    server.invalidate("service/.lock").await;
    let version = async || Some(store.get(key).await.unwrap().unwrap().version);
    eventually("the end of the lock-delay", async || {
        store.put(key, version().await, &entry).await.is_ok()
    })
    .await;

    server.restart();
    server.ready().await;
    store.put(key, version().await, &entry).await.unwrap().unwrap();
}

#[tokio::test]
async fn probe_warns_of_a_ttl_that_an_election_can_outlast() {
    let server = Server::start(json!({})).await;
    let (store, mut probe) = (server.store().build().unwrap(), Probe::default());
    assert!(store.probe(&probe).await.unwrap().warnings[0].contains("raft_multiplier"));
    probe.longest_ttl = 45 * SECOND;
    assert_eq!(store.probe(&probe).await.unwrap().warnings, [""; 0]);
}
