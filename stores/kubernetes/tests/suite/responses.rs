//! Sends scripted responses to a default kube client.

use std::{
    assert_matches,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use kube::{Client, Config};
use quorumlock::store::{Probe, Result, Store, StoreError};
use quorumlock_kubernetes::KubernetesStore;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    time::timeout,
};

use crate::{LIMIT, SECOND, lock};

const DATE: &str = "Thu, 01 Jan 2026 00:00:20 GMT";

/// Returns `false` if the client has closed the connection.
pub(crate) async fn read_request(stream: &mut BufReader<TcpStream>) -> bool {
    let (mut line, mut length) = (String::new(), 0);
    while stream.read_line(&mut line).await.unwrap_or(0) > "\r\n".len() {
        if let Some(value) = std::mem::take(&mut line).strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
    }
    stream.read_exact(&mut vec![0; length]).await.unwrap();
    !line.is_empty()
}

async fn scripted(responses: Vec<(u16, Value)>) -> KubernetesStore {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        for (code, body) in responses {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            read_request(&mut stream).await;
            let response =
                format!("HTTP/1.1 {code} -\r\nconnection: close\r\ndate: {DATE}\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    KubernetesStore::new(Config::new(url.parse().unwrap()).try_into().unwrap(), "app")
}

/// Answers the first requests with `successes`, and the others with `failure`. Counts all of them.
async fn failing(successes: &[&str], failure: &str) -> (KubernetesStore, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let successes: Vec<_> = successes.iter().map(|body| format!("200 -\r\n\r\n{body}")).collect();
    let (failure, requests) = (failure.to_owned(), Arc::new(AtomicUsize::new(0)));
    let counter = Arc::clone(&requests);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            if read_request(&mut stream).await {
                let index = counter.fetch_add(1, Ordering::Relaxed);
                let response = format!("HTTP/1.1 {}", successes.get(index).unwrap_or(&failure));
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    });
    (KubernetesStore::new(Config::new(url.parse().unwrap()).try_into().unwrap(), "app"), requests)
}

async fn put(responses: Vec<(u16, Value)>) -> Result<Option<u64>> {
    scripted(responses).await.put("a/b", Some(1), &lock("a", SECOND)).await
}

fn about(kind: &str) -> Value {
    json!({ "kind": "Status", "details": { "kind": kind } })
}

fn written_at(seconds: &[u8]) -> Value {
    let time = |second| json!({ "time": format!("2026-01-01T00:00:{second:02}Z"), "fieldsV1": { "f:spec": {} } });
    let fields: Vec<_> = seconds.iter().map(time).collect();
    json!({ "metadata": { "resourceVersion": "2", "managedFields": fields } })
}

#[tokio::test]
async fn write_is_not_resent_after_an_unknown_outcome() {
    for code in [503, 504] {
        let reply = put(vec![(code, Value::Null), (409, about("leases"))]).await;
        assert_matches!(reply, Err(StoreError::Unavailable(_)));
    }
}

#[tokio::test]
async fn throttled_call_reports_its_retry_after() {
    for (header, seconds) in [("retry-after: 2\r\n", 2), ("retry-after: soon\r\n", 0), ("", 0)] {
        let (store, _) = failing(&[], &format!("429 -\r\n{header}\r\nToo many requests")).await;
        let errors = [
            store.put("a/b", None, &lock("a", SECOND)).await.unwrap_err(),
            timeout(LIMIT, store.get("a/b")).await.unwrap().unwrap_err(),
            store.probe(&Probe::default()).await.unwrap_err(),
        ];
        for error in errors {
            let StoreError::Throttled(_, after) = error else { panic!("{error:?}") };
            assert_eq!(after, seconds * SECOND);
        }
    }
}

#[tokio::test]
async fn failing_server_receives_one_request_for_each_call() {
    for code in [429, 500, 503] {
        let list = r#"{"metadata": {"resourceVersion": "1"}, "items": []}"#;
        let (store, requests) = failing(&[list], &format!("{code} -\r\n\r\n")).await;
        let count = || requests.swap(1, Ordering::Relaxed) - 1;
        timeout(LIMIT, store.changed("a/b", None)).await.unwrap();
        assert_eq!(count(), 1, "watch after {code}");
        store.probe(&Probe::default()).await.unwrap_err();
        assert_eq!(count(), 7, "first probe after {code}");
        for _ in 0..2 {
            store.get("a/b").await.unwrap_err();
            store.probe(&Probe::default()).await.unwrap_err();
            assert_eq!(count(), 2, "read and probe after {code}");
        }
    }
}

#[tokio::test]
async fn server_error_quotes_the_response() {
    for (body, cause) in [
        (r#"{"message": "etcdserver: no leader"}"#, "etcdserver: no leader"),
        ("upstream\nreset\n", "upstream reset"),
        ("", "the response is empty"),
    ] {
        let (store, _) = failing(&[], &format!("500 -\r\n\r\n{body}")).await;
        let error = store.put("a/b", None, &lock("a", SECOND)).await.unwrap_err().to_string();
        assert!(error.ends_with(&format!("HTTP 500 Internal Server Error: {cause}")), "{error}");
    }
}

#[tokio::test]
async fn only_a_status_about_the_lease_is_a_conflict() {
    assert_eq!(put(vec![(409, about("leases"))]).await.unwrap(), None);
    for response in
        [(409, about("resourcequotas")), (404, json!("no route")), (500, about("leases"))]
    {
        let reply = put(vec![response]).await;
        assert_matches!(reply, Err(StoreError::Unavailable(_)));
    }
}

#[tokio::test]
async fn denial_is_only_final_on_a_ready_server() {
    let empty = |code| (code, Value::Null);
    for readiness in [403, 500] {
        let reply = put(vec![empty(403), empty(readiness), empty(403)]).await;
        assert_matches!(reply, Err(StoreError::Unavailable(_)));
    }
    assert_eq!(put(vec![empty(403), empty(200), (200, written_at(&[]))]).await.unwrap(), Some(2));
    let reply = put(vec![empty(403), empty(200), empty(403)]).await;
    assert_matches!(reply, Err(StoreError::Rejected(_)));
    for message in ["exceeded quota: leases", "status unknown for quota: leases"] {
        let denial = (403, json!({ "message": message }));
        let reply = put(vec![denial.clone(), empty(200), denial]).await;
        assert_matches!(reply, Err(StoreError::Unwritable(_)));
    }
}

#[tokio::test]
async fn label_edit_does_not_reset_the_age() {
    let mut lease = written_at(&[10, 19]);
    lease["metadata"]["managedFields"][1]["fieldsV1"] = json!({ "f:metadata": {} });
    let store = scripted(vec![(200, lease)]).await;
    assert_eq!(store.get("a/b").await.unwrap().unwrap().age, 8 * SECOND);
}

#[tokio::test]
async fn age_subtracts_rounding_and_skew_from_the_latest_write() {
    let cases: [(&[u8], u64, u64); 5] =
        [(&[10], 0, 9), (&[10], 3, 6), (&[2, 10, 4], 0, 9), (&[30], 0, 0), (&[], 0, 0)];
    for (times, skew, age) in cases {
        let store = scripted(vec![(200, written_at(times))]).await;
        let store = store.max_clock_skew(Duration::from_secs(skew));
        assert_eq!(store.get("a/b").await.unwrap().unwrap().age, Duration::from_secs(age));
        assert_eq!(store.profile().age_error, Duration::from_secs(2 + 2 * skew));
    }
}

#[tokio::test]
async fn error_omits_the_output_of_a_credential_plugin() {
    let fail = tower::service_fn(async |_| {
        let error = kube::client::AuthError::AuthExec("secret".to_owned());
        Err::<http::Response<kube::client::Body>, _>(kube::Error::Auth(error))
    });
    let error = KubernetesStore::new(Client::new(fail, "app"), "app").get("a/b").await.unwrap_err();
    assert!(!format!("{error:?}").contains("secret"), "{error:?}");
}

#[tokio::test]
async fn server_before_1_25_is_refused() {
    for (version, is_supported) in [
        ("v1.24.17-eks-1", false),
        ("v1.9.0", false),
        ("unknown", false),
        ("v1.25.0-gke.1", true),
        ("v1.100.0+k3s1", true),
        ("v2.0.0", true),
    ] {
        // One body answers every request of the probe.
        let mut body = json!({ "gitVersion": version });
        for field in [
            "buildDate",
            "compiler",
            "gitCommit",
            "gitTreeState",
            "goVersion",
            "major",
            "minor",
            "platform",
        ] {
            body[field] = json!("");
        }
        let (store, _) = failing(&[], &format!("200 -\r\n\r\n{body}")).await;
        match store.probe(&Probe::default()).await {
            Ok(_) => assert!(is_supported, "{version}"),
            Err(StoreError::Rejected(why)) => {
                assert!(!is_supported && why.to_string().contains("1.25"));
            }
            Err(error) => panic!("{version}: {error}"),
        }
    }
}
