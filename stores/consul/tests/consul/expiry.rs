//! Wrong clocks, sessions that end early, and the limits of sessions.

use std::{
    assert_matches,
    time::{Duration, Instant},
};

use quorumlock::{
    LockOptions,
    store::{Entry, Store, StoreError},
};
use serde_json::json;

use crate::server::{HOUR, SECOND, Server, assert_contended, eventually, lock, locker};

const PATH: &str = "quorumlock/app/lock/job";

#[tokio::test]
async fn wrong_clock_does_not_end_a_lock() {
    let server = Server::start(json!({})).await;
    let store = server.store().build().unwrap();
    let client = locker(server.store()).key_prefix("app").ttl(HOUR).connect().await.unwrap();
    let _guard = client.acquire("job").await.unwrap();
    server.backdate(PATH, 1_000 * HOUR).await;
    store.sweep("app/").await.unwrap();
    assert_contended(&client, "job").await;

    let session = &server.sessions().await[0];
    assert_eq!(session["TTL"], "3600000ms");
    for checks in ["Checks", "NodeChecks", "ServiceChecks"] {
        assert!(session[checks].as_array().is_none_or(Vec::is_empty), "{session}");
    }
}

#[tokio::test]
async fn lock_outlasts_its_session_and_the_lock_delay() {
    let server = Server::start(json!({})).await;
    let (store, entry) = (server.store().build().unwrap(), lock("a", HOUR));
    store.put("app/lock/job", None, &entry).await.unwrap().unwrap();
    server.invalidate(PATH).await;
    let remaining = async || {
        let stored = store.get("app/lock/job").await.unwrap().unwrap();
        assert_eq!(stored.entry, entry);
        stored.remaining()
    };
    assert_eq!(remaining().await, HOUR);
    server.backdate(PATH, HOUR * 3 / 2).await;
    store.sweep("app/").await.unwrap();
    assert!(!remaining().await.is_zero());
    server.backdate(PATH, HOUR).await;
    assert!(remaining().await.is_zero());
}

#[tokio::test]
async fn error_states_how_long_a_crashed_holder_blocks_the_next_call() {
    let server = Server::start(json!({})).await;
    let client = locker(server.store()).key_prefix("app").connect().await.unwrap();
    let (store, started) = (server.store().build().unwrap(), Instant::now());
    store.put("app/lock/job", None, &lock("a", 45 * SECOND)).await.unwrap().unwrap();
    server.backdate(PATH, 30 * SECOND).await;
    for wait in [Duration::ZERO, SECOND] {
        let client = client.with_options(LockOptions::new().wait_timeout(wait));
        let error = client.acquire("job").await.unwrap_err().to_string();
        let (_, rest) = error.split_once("locked for another ").expect(&error);
        let seconds: f64 = rest.split_once(' ').unwrap().0.parse().unwrap();
        // Twice the TTL, the lock-delay and the skew allowance, less the 30 s that have passed.
        let earliest = 106.9 - started.elapsed().as_secs_f64();
        assert!((earliest..=107.1).contains(&seconds), "{error}");
    }
}

#[tokio::test]
async fn stale_cached_version_conflicts() {
    let server = Server::start(json!({})).await;
    let (store, key, entry) = (server.store().build().unwrap(), "app/lock/job", lock("a", HOUR));
    let version = store.put(key, None, &entry).await.unwrap();
    server.backdate(PATH, SECOND).await;
    assert_eq!(store.put(key, version, &entry).await.unwrap(), None);
    let version = Some(store.get(key).await.unwrap().unwrap().version);
    server.invalidate(PATH).await;
    assert_eq!(store.put(key, version, &entry).await.unwrap(), None);
}

#[tokio::test]
async fn lock_delay_refuses_a_holder_if_both_session_and_clock_fail() {
    let server = Server::start(json!({})).await;
    let client = locker(server.store()).key_prefix("app").ttl(HOUR).connect().await.unwrap();
    let _guard = client.acquire("job").await.unwrap();
    server.invalidate(PATH).await;
    server.backdate(PATH, 1_000 * HOUR).await;
    let error = client.try_acquire("job").await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("lock delay"), "{error}");
}

#[tokio::test]
async fn record_expires_only_after_the_skew_allowance() {
    let server = Server::start(json!({})).await;
    let store = server.store().max_clock_skew(HOUR).build().unwrap();
    assert_eq!(store.profile().age_error, 2 * HOUR);
    store.put("record", None, &Entry::new(None, SECOND, "")).await.unwrap().unwrap();
    server.backdate("quorumlock/record", HOUR / 2).await;
    store.sweep("").await.unwrap();
    assert!(store.get("record").await.unwrap().unwrap().age.is_zero());
    server.backdate("quorumlock/record", HOUR).await;
    store.sweep("").await.unwrap();
    assert_eq!(store.get("record").await.unwrap(), None);
}

#[tokio::test]
async fn detached_lock_can_be_resumed_after_its_session() {
    let server = Server::start(json!({})).await;
    let client = locker(server.store()).key_prefix("app").connect().await.unwrap();
    let ticket = client.acquire("job").await.unwrap().detach(30 * 24 * HOUR).await.unwrap();
    server.invalidate(PATH).await;
    server.backdate(PATH, 29 * 24 * HOUR).await;
    assert_contended(&client, "job").await;
    let impatient = client.with_options(LockOptions::new().wait_timeout(Duration::ZERO));
    impatient.resume(&ticket).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn lock_that_would_outlast_its_session_is_rejected() {
    let server = Server::start(json!({})).await;
    let store = server.store().build().unwrap();
    let error = store.put("key", None, &lock("a", 25 * HOUR)).await.unwrap_err();
    assert_matches!(error, StoreError::Rejected(_), "{error}");
    store.put("key", None, &lock("a", 24 * HOUR)).await.unwrap().unwrap();
}

#[tokio::test]
async fn renewal_keeps_its_session_unless_the_ttl_or_holder_changes() {
    let server = Server::start(json!({})).await;
    let (store, mut version, mut session) = (server.store().build().unwrap(), None, None);
    for (holder, seconds, is_kept) in
        [("a", 20, false), ("a", 20, true), ("a", 50, false), ("a", 30, false), ("b", 30, false)]
    {
        let entry = lock(holder, seconds * SECOND);
        version = Some(store.put("app/lock/job", version, &entry).await.unwrap().unwrap());
        let current = server.pair(PATH).await.0.unwrap();
        let info = &server.get(&format!("session/info/{current}")).await.unwrap()[0];
        assert_eq!(info["TTL"], format!("{seconds}000ms"));
        assert_eq!(info["LockDelay"], json!(entry.ttl.as_nanos()));
        assert_eq!(session.replace(current.clone()) == Some(current), is_kept);
    }
}

#[tokio::test]
async fn renewals_keep_a_session_beyond_its_ttl() {
    let server = Server::start(json!({})).await;
    let client = locker(server.store()).key_prefix("app").connect().await.unwrap();
    let guard = client.acquire("job").await.unwrap();
    let session = server.pair(PATH).await.0;
    // Consul expires a session after twice its TTL.
    guard.run(tokio::time::sleep(23 * SECOND)).await.unwrap();
    assert_eq!(server.pair(PATH).await.0, session);
}

#[tokio::test]
async fn only_the_holder_of_an_unshared_lock_renews_during_the_lock_delay() {
    let server = Server::start(json!({})).await;
    let store = server.store().share_lock("shared", "service").build().unwrap();
    for (key, path, is_shared) in
        [("app/lock/job", PATH, false), ("app/lock/shared", "service/.lock", true)]
    {
        store.put(key, None, &lock("a", HOUR)).await.unwrap().unwrap();
        server.invalidate(path).await;
        let version = Some(store.get(key).await.unwrap().unwrap().version);
        let error = store.put(key, version, &lock("b", HOUR)).await.unwrap_err();
        assert_matches!(error, StoreError::Unwritable(_), "{error}");
        let renewed = store.put(key, version, &lock("a", HOUR)).await;
        assert_eq!(matches!(renewed, Ok(Some(_))), !is_shared, "{renewed:?}");
    }
    // The lock-delay ends before the renewed lock, so a wrong clock must not end that lock.
    server.backdate(PATH, 1_000 * HOUR).await;
    assert_eq!(store.get("app/lock/job").await.unwrap().unwrap().remaining(), HOUR);
}

#[tokio::test]
async fn sweep_attaches_a_session_to_an_abandoned_lock_without_one() {
    let server = Server::start(json!({})).await;
    let (store, key, entry) =
        (server.store().build().unwrap(), "app/lock/job", lock("a", 3 * SECOND));
    store.put(key, None, &entry).await.unwrap().unwrap();
    server.invalidate(PATH).await;
    let version = store.get(key).await.unwrap().unwrap().version;
    store.put(key, Some(version), &entry).await.unwrap().unwrap();
    eventually("a session", async || {
        store.sweep("app/").await.unwrap();
        server.pair(PATH).await.0.is_some()
    })
    .await;
    assert_eq!(store.get(key).await.unwrap().unwrap().entry, entry);
}
