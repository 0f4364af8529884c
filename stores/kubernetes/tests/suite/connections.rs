//! Runs the store on slow and unresponsive connections to a mock server.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use kube::Config;
use quorumlock::store::{Probe, Store};
use quorumlock_kubernetes::KubernetesStore;
use tokio::{
    io::{AsyncWriteExt, BufReader},
    net::TcpListener,
    sync::watch::Sender,
    time::{sleep, timeout},
};

use crate::{SECOND, responses::read_request};

/// The client drops a call after this long.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const BODY: &str = r#"{"gitVersion": "v1.34.3", "metadata": {"resourceVersion": "1"}}"#;

/// Replies after `delay`, unless `responds(connection, request)` is false for these two indexes.
/// Returns a store, and the number of open connections.
async fn serve(
    delay: Duration,
    responds: fn(usize, usize) -> bool,
) -> (KubernetesStore, Arc<Sender<usize>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let open = Arc::new(Sender::new(0));
    let counter = Arc::clone(&open);
    tokio::spawn(async move {
        for connection in 0..usize::MAX {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let counter = Arc::clone(&counter);
            counter.send_modify(|open| *open += 1);
            tokio::spawn(async move {
                let reply =
                    format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{BODY}", BODY.len());
                let mut request = 0;
                while read_request(&mut stream).await {
                    if responds(connection, request) {
                        sleep(delay).await;
                        stream.write_all(reply.as_bytes()).await.ok();
                    }
                    request += 1;
                }
                counter.send_modify(|open| *open -= 1);
            });
        }
    });
    (KubernetesStore::new(Config::new(url.parse().unwrap()).try_into().unwrap(), "app"), open)
}

#[tokio::test]
async fn retry_succeeds_after_all_pooled_connections_die() {
    const POOL: usize = 12;
    let (store, _) =
        serve(SECOND / 2, |connection, request| connection >= POOL || request == 0).await;
    assert!(join_all((0..POOL).map(|_| store.get("a/b"))).await.iter().all(Result::is_ok));
    assert!(timeout(CALL_TIMEOUT, store.get("a/b")).await.is_err());
    timeout(CALL_TIMEOUT, store.get("a/b")).await.unwrap().unwrap();
}

#[tokio::test]
async fn slow_replies_keep_their_connection() {
    static REQUESTS: AtomicUsize = AtomicUsize::new(0);
    let (store, open) = serve(SECOND * 6 / 5, |_, _| {
        REQUESTS.fetch_add(1, Ordering::Relaxed);
        true
    })
    .await;
    for _ in 0..2 {
        store.get("a/b").await.unwrap();
        // Lets the connection return to the pool.
        sleep(SECOND / 10).await;
    }
    assert_eq!((REQUESTS.load(Ordering::Relaxed), *open.borrow()), (2, 1));
}

#[tokio::test]
async fn drain_keeps_slow_connections() {
    let (store, open) = serve(SECOND * 6 / 5, |_, _| true).await;
    store.get("a/b").await.unwrap();
    assert!(timeout(SECOND * 3 / 5, store.get("a/b")).await.is_err());
    store.get("a/b").await.unwrap();
    assert!(*open.borrow() >= 16, "{open:?}");
}

#[tokio::test]
async fn probe_of_a_slow_server_finishes_within_one_call() {
    let (store, _) = serve(SECOND / 2, |_, _| true).await;
    timeout(CALL_TIMEOUT, store.probe(&Probe::default())).await.unwrap().unwrap();
}

#[tokio::test]
async fn close_and_drop_end_the_watches() {
    let (store, open) = serve(Duration::ZERO, |_, _| false).await;
    let reaches = async |count| {
        let mut open = open.subscribe();
        timeout(10 * SECOND, open.wait_for(|open| *open == count)).await.unwrap().unwrap();
    };
    let clone = store.clone();
    tokio::select! {
        () = store.changed("a/b", None) => panic!("nothing has changed"),
        () = clone.changed("a/b", None) => panic!("nothing has changed"),
        () = reaches(2) => {}
    }
    store.close().await;
    reaches(1).await;
    drop(clone);
    reaches(0).await;
}
