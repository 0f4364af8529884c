//! The use of sessions, keys and connections.

use std::{pin::pin, sync::Arc, time::Duration};

use quorumlock::store::{Entry, Probe, Store};
use serde_json::json;
use tokio::{task::JoinSet, time::timeout};

use crate::server::{HOUR, LIMIT, SECOND, Server, eventually, lock};

#[tokio::test]
async fn renewals_conflicts_and_releases_leave_no_session() {
    let server = Server::start(json!({})).await;
    let (store, held) = (server.store().build().unwrap(), lock("a", HOUR));
    let mut version = None;
    for entry in [&held, &held, &Entry::new(None, HOUR, ""), &held] {
        version = Some(store.put("key", version, entry).await.unwrap().unwrap());
        assert_eq!(store.put("key", None, &held).await.unwrap(), None);
    }
    assert!(store.delete("key", version.unwrap()).await.unwrap());
    eventually("no sessions", async || server.sessions().await.is_empty()).await;
}

#[tokio::test]
async fn sweep_deletes_more_entries_than_fit_a_transaction() {
    let server = Server::start(json!({})).await;
    let store = server.store().max_clock_skew(Duration::ZERO).build().unwrap();
    for index in 0..=150 {
        let entry = Entry::new(None, if index == 0 { HOUR } else { SECOND / 1_000 }, "");
        store.put(&format!("app/{index}"), None, &entry).await.unwrap().unwrap();
    }
    eventually("the sweep", async || {
        store.sweep("app/").await.unwrap();
        server.get("kv/quorumlock/?keys").await.unwrap() == json!(["quorumlock/app/0"])
    })
    .await;
}

#[tokio::test]
async fn changed_resolves_only_after_a_write() {
    let server = Server::start(json!({})).await;
    let (store, record) = (server.store().build().unwrap(), Entry::new(None, HOUR, ""));
    let mut seen = None;
    for _ in 0..2 {
        let mut changed = pin!(store.changed("key", seen));
        // Longer than one blocking query.
        assert!(timeout(3 * SECOND, &mut changed).await.is_err());
        seen = store.put("key", seen, &record).await.unwrap();
        timeout(LIMIT, changed).await.unwrap();
    }
}

#[tokio::test]
async fn waiters_stay_within_the_default_connection_limit() {
    let server = Server::start(json!({})).await;
    let (store, record) = (Arc::new(server.store().build().unwrap()), Entry::new(None, HOUR, ""));
    let seen = store.put("key", None, &record).await.unwrap();
    let mut waiters = JoinSet::new();
    for _ in 0..300 {
        let store = Arc::clone(&store);
        // Each waiter also abandons its queries, which Consul keeps running.
        waiters.spawn(async move {
            for _ in 0..50 {
                timeout(SECOND / 20, store.changed("key", seen)).await.ok();
            }
        });
    }
    while waiters.join_next().await.is_some() {
        if waiters.len() % 30 == 29 {
            server.store().build().unwrap().get("key").await.unwrap();
        }
    }
}

#[tokio::test]
async fn sessions_follow_the_minimum_ttl_of_the_server() {
    let server = Server::start(json!({ "session_ttl_min": "90s" })).await;
    let store = server.store().build().unwrap();
    store.put("key", None, &lock("a", SECOND)).await.unwrap().unwrap();
    store.probe(&Probe::default()).await.unwrap();
    assert_eq!(server.sessions().await[0]["TTL"], "90000ms");
}
