//! Client settings, deployments and assertions shared by these tests.

use std::time::Duration;

use quorumlock::{ConnectError, FencingToken, Locker, LockerBuilder};

use crate::support::{Reply, Server, eventually, timing::LIMIT};

/// The connect timeout when `connect` is expected to fail.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const TTL: Duration = Duration::from_secs(2);

pub(crate) fn builder() -> LockerBuilder {
    Locker::builder()
        .new_fleet()
        .ttl(TTL)
        .max_ttl(TTL)
        .node_timeout(TTL / 2)
        .connect_timeout(LIMIT)
        .wait_timeout(LIMIT)
}

pub(crate) fn single(url: impl AsRef<str>) -> LockerBuilder {
    builder().urls(url.as_ref())
}

pub(crate) async fn connect_error(builder: LockerBuilder) -> ConnectError {
    builder.connect_timeout(SHORT_TIMEOUT).connect().await.unwrap_err()
}

/// Acquires and releases a lock, and returns its fencing token.
pub(crate) async fn lock_and_release(client: &Locker) -> FencingToken {
    let guard = client.acquire_fenced("probe").await.unwrap();
    let token = guard.token();
    guard.release().await.unwrap();
    token
}

/// Connects, and checks that the client acquires locks with increasing tokens.
pub(crate) async fn assert_locks_work(builder: LockerBuilder) -> Locker {
    let client = builder.connect().await.unwrap();
    assert!(lock_and_release(&client).await < lock_and_release(&client).await);
    client
}

/// Runs a command that must reply `OK`.
#[track_caller]
pub(crate) fn run(server: &Server, command: &[&str]) {
    assert_eq!(server.command(command), Reply::Text("OK".to_owned()), "{command:?}");
}

/// Creates an ACL user with all permissions, or replaces its password.
#[track_caller]
pub(crate) fn set_user(server: &Server, user: &str, password: &str) {
    let rule = format!(">{password}");
    run(server, &["ACL", "SETUSER", user, "on", "resetpass", &rule, "allkeys", "&*", "+@all"]);
}

pub(crate) fn kill_connections(server: &Server) {
    let killed = ["normal", "pubsub"]
        .map(|kind| server.command(&["CLIENT", "KILL", "TYPE", kind]).into_int());
    assert_ne!(killed, [0, 0]);
}

/// Turns a server in cluster mode into a single-shard Cluster that announces 127.0.0.1.
pub(crate) fn form_cluster(server: &Server) {
    run(server, &["CONFIG", "SET", "cluster-announce-ip", "127.0.0.1"]);
    // Redis 6 has no `ADDSLOTSRANGE`.
    let slots = (0..16_384).map(|slot| slot.to_string()).collect::<Vec<_>>();
    let command = ["CLUSTER", "ADDSLOTS"].into_iter().chain(slots.iter().map(String::as_str));
    run(server, &command.collect::<Vec<_>>());
    eventually("the Cluster to form", LIMIT, || {
        server.command(&["CLUSTER", "INFO"]).into_text().unwrap().contains("cluster_state:ok")
    });
}
