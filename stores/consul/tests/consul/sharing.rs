//! Locks that are shared with `consul lock` and other foreign clients.

use std::process::Stdio;

use quorumlock::store::{Entry, Probe, Store};
use serde_json::json;
use tokio::{
    io::AsyncReadExt,
    process::{Child, Command},
    time::timeout,
};

use crate::server::{
    HOUR, LIMIT, SECOND, Server, assert_contended, consul, eventually, lock, locker, renewed,
};

const PATH: &str = "service/backup/.lock";

/// Starts a `consul lock` that prints a line once it has the lock, and holds it until stdin closes.
fn consul_lock(server: &Server, options: &[&str]) -> Child {
    let mut command = Command::from(consul());
    command.args(["lock", "-pass-stdin", "-http-addr", &server.address]).args(options);
    command.args(["service/backup", "echo; cat"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
}

async fn acquired(child: &mut Child) {
    let byte = timeout(LIMIT, child.stdout.as_mut().unwrap().read_u8()).await;
    assert_eq!(byte.unwrap().unwrap(), b'\n');
}

async fn release(mut child: Child) {
    drop(child.stdin.take());
    assert!(timeout(LIMIT, child.wait()).await.unwrap().unwrap().success());
}

#[tokio::test]
async fn consul_lock_waits_through_renewals_until_the_release() {
    let server = Server::start(json!({})).await;
    let store = server.store().share_lock("backup", "/service/backup/");
    let client = locker(store).key_prefix("any/prefix").connect().await.unwrap();
    let guard = client.acquire("backup").await.unwrap();
    let mut child = consul_lock(&server, &[]);
    eventually("the session of consul lock", async || {
        server.sessions().await.iter().any(|session| session["Name"] != "quorumlock")
    })
    .await;
    tokio::select! {
        () = acquired(&mut child) => panic!("two holders"),
        () = async { renewed(&guard).await; renewed(&guard).await } => {}
    }
    guard.release().await.unwrap();
    acquired(&mut child).await;
    release(child).await;
}

#[tokio::test]
async fn waiter_outlasts_its_ttl_until_consul_lock_releases() {
    let server = Server::start(json!({})).await;
    let store = server.store().share_lock("backup", "service/backup");
    let client = locker(store).ttl(4 * SECOND).connect().await.unwrap();
    let first = client.acquire_fenced("backup").await.unwrap();
    let token = first.token();
    first.release().await.unwrap();
    let mut child = consul_lock(&server, &[]);
    acquired(&mut child).await;

    assert_contended(&client, "backup").await;
    let [(name, holder)] = client.holders().await.unwrap().try_into().unwrap();
    assert!(name == "backup" && holder.remaining() > 1_000 * HOUR, "{name}: {holder:?}");
    client.force_release(&name, &holder).await.unwrap_err();
    let mut waiter = Box::pin(client.acquire_fenced("backup"));
    assert!(timeout(6 * SECOND, &mut waiter).await.is_err(), "two holders");
    let (guard, ()) = tokio::join!(waiter, async {
        drop(child.stdin.take());
        timeout(LIMIT, child.wait()).await.unwrap().unwrap();
    });
    assert!(guard.unwrap().token() > token);
}

#[tokio::test]
async fn lock_delay_excludes_consul_lock_after_a_session_ends_early() {
    let server = Server::start(json!({})).await;
    let store = server.store().share_lock("backup", "service/backup").build().unwrap();
    store.put("app/lock/backup", None, &lock("a", 60 * SECOND)).await.unwrap().unwrap();
    server.invalidate(PATH).await;
    let mut child = consul_lock(&server, &["-timeout=1s"]);
    drop(child.stdin.take());
    let output = timeout(LIMIT, child.wait_with_output()).await.unwrap().unwrap();
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");

    let mut probe = Probe::default();
    probe.longest_ttl = 60 * SECOND;
    assert_eq!(store.probe(&probe).await.unwrap().warnings.len(), 0);
    probe.longest_ttl = 61 * SECOND;
    assert!(store.probe(&probe).await.unwrap().warnings[0].contains("lock-delay"));
}

#[tokio::test]
async fn semaphore_of_consul_lock_is_not_overwritten() {
    let server = Server::start(json!({})).await;
    let mut child = consul_lock(&server, &["-n=2"]);
    acquired(&mut child).await;
    let store = server.store().share_lock("backup", "service/backup");
    assert_contended(&locker(store).connect().await.unwrap(), "backup").await;
    release(child).await;
}

#[tokio::test]
async fn foreign_holder_that_keeps_the_value_is_detected_and_not_swept() {
    let server = Server::start(json!({})).await;
    let store = server.store().share_lock("backup", "service/backup").build().unwrap();
    let session = server.put("session/create", json!({})).await;
    for (key, path) in [("app/lock/backup", PATH), ("app/lock/job", "quorumlock/app/lock/job")] {
        store.put(key, None, &Entry::new(None, SECOND, "")).await.unwrap().unwrap();
        server.backdate(path, HOUR).await;
        let acquire = format!("kv/{path}?acquire={}", session["ID"].as_str().unwrap());
        assert_eq!(server.put(&acquire, server.pair(path).await.1).await, true);

        store.sweep("app/").await.unwrap();
        let stored = store.get(key).await.unwrap().unwrap();
        assert!(stored.entry.holder.is_some() && stored.remaining() > 1_000 * HOUR, "{stored:?}");
    }
}

#[tokio::test]
async fn shared_lock_cannot_be_detached() {
    let server = Server::start(json!({})).await;
    let store = server.store().share_lock("backup", "service/backup");
    let client = locker(store).ttl(HOUR).connect().await.unwrap();
    let error = client.acquire("backup").await.unwrap().detach(HOUR).await.unwrap_err();
    assert!(error.to_string().contains("cannot detach the shared lock"), "{error}");
    // The failed detachment releases the lock.
    client.acquire("backup").await.unwrap().release().await.unwrap();
}
