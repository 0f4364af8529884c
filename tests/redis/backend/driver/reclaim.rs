//! A single server without persistence keeps its holders through restarts and flushes.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::{Locker, LockerBuilder};

use crate::support::{
    Server,
    checks::{all_vote, key},
    client::start_fleet,
    futures::eventually_async,
    timing::LIMIT,
};

fn builder(server: &Server) -> LockerBuilder {
    let every = Duration::from_millis(200);
    Locker::builder().urls(&server.url()).renew_every(every).node_timeout(Duration::from_secs(2))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn holders_keep_their_locks_through_restarts_and_flushes() {
    let server = Server::start();
    start_fleet(&server.url());
    let (locker, other) =
        (builder(&server).connect().await.unwrap(), builder(&server).connect().await.unwrap());
    let names: Vec<String> = (0..50).map(|n| format!("lock{n}")).collect();
    let guards =
        join_all(names.iter().map(async |name| locker.acquire_fenced(name).await.unwrap())).await;
    for lose in [Server::restart, |server: &Server| server.ok(&["FLUSHALL"]), Server::restart] {
        lose(&server);
        let are_back = || names.iter().all(|name| server.exists(&key(name)));
        eventually_async("the keys", LIMIT, are_back).await;
        assert!(other.try_acquire("new").await.is_err(), "new locks wait for the quarantine");
    }
    eventually_async("the admission", LIMIT, || all_vote(&other)).await;
    assert!(other.try_acquire("lock0").await.unwrap_err().is_contended());
    let token = guards[0].token();
    for guard in guards {
        guard.release().await.unwrap();
    }
    assert!(other.acquire_fenced("lock0").await.unwrap().token() > token);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn holder_keeps_its_lock_through_the_restart_of_a_full_server() {
    for persistence in [&["--appendonly", "yes", "--appendfsync", "always"][..], &[]] {
        let server = Server::with_args(&[persistence, &["--maxmemory", "1"]].concat());
        server.ok(&["CONFIG", "SET", "maxmemory", "0"]);
        let locker = builder(&server).connect().await.unwrap();
        let mut guard = locker.acquire_fenced("x").await.unwrap();
        server.restart();
        let run_id = server.info("server")["run_id"].clone();
        let is_marked =
            || server.get("quorumlock:marker").is_some_and(|text| text.contains(&run_id));
        eventually_async("the marker", LIMIT, || is_marked() && server.exists(&key("x"))).await;
        guard.extend(Duration::from_secs(10)).await.unwrap();
        guard.release().await.unwrap();
    }
}
