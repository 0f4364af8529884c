//! Replies that a healthy server does not send, from a scripted one.

use std::{
    assert_matches,
    sync::{Arc, Mutex},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use quorumlock::store::{Probe, Store, StoreError};
use quorumlock_consul::ConsulStore;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use crate::server::{HOUR, SECOND, lock};

/// The request line and body of each request.
type Requests = Arc<Mutex<Vec<(String, String)>>>;

/// Returns a store whose server sends these replies in order, and then status 500.
///
/// The server always has a leader, and every reply has a `Retry-After` of 2 s.
async fn scripted(replies: Vec<(u16, Value)>) -> (ConsulStore, Requests) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, requests) = (listener.local_addr().unwrap(), Requests::default());
    let (received, mut replies) = (Arc::clone(&requests), replies.into_iter());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut stream, mut head) = (BufReader::new(stream), String::new());
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            stream.read_exact(&mut body).await.unwrap();
            let line = head.lines().next().unwrap().to_owned();
            received.lock().unwrap().push((line, String::from_utf8(body).unwrap()));
            let (status, body) = if head.starts_with("GET /v1/status/leader") {
                (200, json!("leader"))
            } else {
                replies.next().unwrap_or((500, Value::Null))
            };
            let headers = "connection: close\r\nretry-after: 2";
            let reply = format!("HTTP/1.1 {status} -\r\n{headers}\r\n\r\n{body}");
            stream.write_all(reply.as_bytes()).await.unwrap();
        }
    });
    (ConsulStore::builder(format!("http://{address}")).build().unwrap(), requests)
}

#[tokio::test]
async fn write_with_an_unknown_outcome_keeps_its_session() {
    for reply in [(500, json!("leadership lost while committing log")), (409, json!({}))] {
        let (store, requests) = scripted(vec![(200, json!({ "ID": "session" })), reply]).await;
        let error = store.put("key", None, &lock("a", HOUR)).await.unwrap_err();
        assert_matches!(error, StoreError::Unavailable(_), "{error}");
        assert_eq!(requests.lock().unwrap().len(), 2);
    }
}

#[tokio::test]
async fn failed_call_names_its_cause_and_is_not_repeated() {
    for status in [429, 500, 503] {
        let (store, requests) = scripted(vec![(status, json!("the cause")); 3]).await;
        let errors = [
            store.get("key").await.unwrap_err(),
            store.put("key", None, &lock("a", HOUR)).await.unwrap_err(),
            store.delete("key", 1).await.unwrap_err(),
        ];
        for error in errors {
            assert!(error.to_string().contains(&format!("the cause\" (HTTP {status}")), "{error}");
            match error {
                StoreError::Throttled(_, after) => assert_eq!((status, after), (429, 2 * SECOND)),
                StoreError::Unavailable(_) => assert_ne!(status, 429),
                error => panic!("{error:?}"),
            }
        }
        assert_eq!(requests.lock().unwrap().len(), 3);
    }
}

#[tokio::test]
async fn renewal_replaces_a_session_that_it_may_not_renew() {
    let value = json!({
        "key": "key", "holder": "a", "ttl_ms": HOUR.as_millis(), "data": "", "written_ms": 0, "session": "old",
    });
    let value = STANDARD.encode(value.to_string());
    let pair = |index: u64| json!({ "Key": "key", "Value": value, "Flags": 0, "ModifyIndex": index, "Session": "old" });
    let (store, requests) = scripted(vec![
        (200, json!([pair(7)])),
        (403, json!("Permission denied")),
        (200, json!({ "ID": "new" })),
        (200, json!({ "Results": [{ "KV": pair(8) }] })),
    ])
    .await;
    assert_eq!(store.put("key", Some(7), &lock("a", HOUR)).await.unwrap(), Some(8));
    assert!(requests.lock().unwrap()[1].0.contains("/session/renew/old"));
}

#[tokio::test]
async fn not_found_from_a_proxy_is_no_absent_key() {
    let (store, _) = scripted(vec![(404, Value::Null), (404, Value::Null)]).await;
    store.get("key").await.unwrap_err();
    store.list("key").await.unwrap_err();
}

#[tokio::test]
async fn sweep_deletes_only_listed_versions_and_continues_after_a_conflict() {
    let value = json!({ "key": "", "ttl_ms": 1, "data": "", "written_ms": 0 });
    let value = STANDARD.encode(value.to_string());
    let pair = |key: &str| json!({ "Key": key, "Value": value, "Flags": 0, "ModifyIndex": 7 });
    let conflict = (409, json!({ "Errors": [{ "OpIndex": 0, "What": "index is stale" }] }));
    let listing = (200, json!([pair("a"), pair("b")]));
    let (store, requests) =
        scripted(vec![listing, conflict.clone(), conflict, (200, json!({}))]).await;
    store.sweep("app/").await.unwrap();
    let requests = requests.lock().unwrap();
    assert!(requests[0].0.starts_with("GET /v1/kv/quorumlock/app/?"), "{requests:?}");
    let last: Value = serde_json::from_str(&requests[3].1).unwrap();
    assert_eq!(last, json!([{ "KV": { "Verb": "delete-cas", "Key": "b", "Index": 7 } }]));
}

#[tokio::test]
async fn probe_fails_after_a_write_finds_the_node_unregistered() {
    // The check of the key permissions.
    let checks = [(200, json!({}))];
    let session = [(200, json!({ "ID": "session" })), (200, json!(true))];
    let missing = [(500, json!("rpc error making call: Missing node registration"))];
    let (store, _) = scripted([&checks[..], &session, &missing, &checks, &missing].concat()).await;
    store.probe(&Probe::default()).await.unwrap();
    let put = store.put("key", None, &lock("a", HOUR)).await.unwrap_err();
    for error in [put, store.probe(&Probe::default()).await.unwrap_err()] {
        assert_matches!(error, StoreError::Unwritable(_), "{error}");
    }
}
