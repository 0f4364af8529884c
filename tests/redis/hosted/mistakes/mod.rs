//! Makes each common mistake, follows the message's advice literally, and checks that a lock is granted.

#[cfg(feature = "cli")]
mod reset;

use quorumlock::{Locker, LockerBuilder};

use crate::{
    hosted::common::{SHORT_TIMEOUT, form_cluster},
    support::{
        Server,
        client::start_fleet,
        eventually,
        timing::{LIMIT, SECOND, assert_meets_deadline},
    },
};

/// Unlike `new_fleet()`, these settings do not take over the nodes of another list.
fn settings() -> LockerBuilder {
    Locker::builder().node_timeout(SECOND).connect_timeout(LIMIT).wait_timeout(LIMIT)
}

fn urls(urls: &str) -> LockerBuilder {
    settings().urls(urls)
}

fn list(servers: &[&Server]) -> String {
    servers.iter().map(|server| server.url()).collect::<Vec<_>>().join(",")
}

async fn lock(builder: LockerBuilder) -> Result<(), String> {
    let locker = builder.connect().await.map_err(|error| error.to_string())?;
    let guard = locker.acquire("r").await.map_err(|error| error.to_string())?;
    guard.release().await.unwrap();
    locker.shutdown().await;
    Ok(())
}

/// Checks that the `mistaken` settings fail with `advice`. On a stalled machine, the first attempts can
/// time out before they find the cause.
async fn assert_advises(mistaken: impl Fn() -> LockerBuilder, advice: &str) {
    assert_meets_deadline(async || {
        let message = lock(mistaken().connect_timeout(SHORT_TIMEOUT)).await.unwrap_err();
        if message.contains(advice) { Ok(()) } else { Err(message) }
    })
    .await;
}

/// Checks rows of a mistaken URL, the advice for it, and the URL that follows this advice.
async fn assert_advice_works(rows: &[(String, &str, String)]) {
    for (mistaken, advice, corrected) in rows {
        assert_advises(|| urls(mistaken), advice).await;
        assert_eq!(lock(urls(corrected)).await, Ok(()), "after {mistaken}");
    }
}

fn replica_of(master: &Server) -> Server {
    let replica = Server::with_args(&["--replicaof", "127.0.0.1", &master.port().to_string()]);
    eventually("replication", LIMIT, || replica.info("replication")["master_link_status"] == "up");
    replica
}

fn master_with_replicas() -> [Server; 3] {
    let master = Server::with_args(&["--repl-diskless-sync-delay", "0"]);
    let [first, second] = [replica_of(&master), replica_of(&master)];
    [master, first, second]
}

#[tokio::test]
#[ignore = "slow"]
async fn replicas_are_listed() {
    let [master, first, second] = &master_with_replicas();
    assert_advice_works(&[
        (list(&[master, first, second]), "list each master once", master.url()),
        (first.url(), "use the address of its master", master.url()),
    ])
    .await;
}

#[tokio::test]
async fn password_is_missing_or_lacks_its_colon() {
    let server = Server::with_args(&["--requirepass", "secret"]);
    let url = |credentials: &str| format!("redis://{credentials}{}", server.addr());
    start_fleet(&url(":secret@"));
    assert_advice_works(&[
        (url(""), "SCHEME://:password@host", url(":secret@")),
        (url("secret@"), "SCHEME://:password@host", url(":secret@")),
    ])
    .await;
}

#[tokio::test]
async fn sentinel_is_misaddressed() {
    let master = Server::start();
    let sentinel =
        Server::sentinel(&format!("sentinel monitor main 127.0.0.1 {} 1\n", master.port()));
    let url =
        |name: &str| format!("redis-sentinel://{}?sentinelServiceName={name}", sentinel.addr());
    start_fleet(&url("main"));
    assert_advice_works(&[
        (sentinel.url(), "use rediss-sentinel://host:port?sentinelServiceName=", url("main")),
        (url("mymaster"), "set sentinelServiceName to a name from SENTINEL MASTERS", url("main")),
    ])
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn cluster_is_misaddressed() {
    let server = Server::with_args(&["--cluster-enabled", "yes"]);
    form_cluster(&server);
    let url = format!("redis-cluster://{}", server.addr());
    let alias = format!("localhost:{}", server.port());
    assert_advice_works(&[
        (server.url(), "use a single rediss-cluster:// URL", url.clone()),
        (format!("{url},redis-cluster://{alias}"), "use one URL", format!("{url},{alias}")),
    ])
    .await;
}

#[tokio::test]
async fn options_are_misused() {
    let server = Server::start();
    let url = server.url();
    start_fleet(&url);

    assert_advises(|| settings().nodes([&url]), "LockerBuilder::urls for one server").await;
    assert_eq!(lock(urls(&url)).await, Ok(()));

    let with_ttl = |ttl| urls(&url).max_ttl(SECOND * 5).ttl(ttl);
    assert_advises(|| with_ttl(SECOND * 6), "locks renew themselves").await;
    assert_eq!(lock(with_ttl(SECOND * 5)).await, Ok(()));
}
