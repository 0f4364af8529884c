//! A server whose replies take 1.2 s.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use quorumlock::store::{Entry, Probe, Store};
use quorumlock_consul::ConsulStore;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::sleep,
};

use crate::server::{HOUR, SECOND, Server, lock};

#[derive(Default)]
struct Proxy {
    /// The number of consecutive round trips so far. Concurrent requests count once.
    rounds: AtomicUsize,
    closed: AtomicUsize,
}

impl Proxy {
    async fn relay(&self, mut client: TcpStream, mut server: TcpStream) {
        let ((mut requests, mut to_client), (mut replies, mut to_server)) =
            (client.split(), server.split());
        let delayed = async {
            let mut buffer = vec![0; 65_536];
            while let Ok(length @ 1..) = requests.read(&mut buffer).await {
                let round = self.rounds.load(Ordering::Relaxed) + 1;
                sleep(SECOND * 6 / 5).await;
                self.rounds.fetch_max(round, Ordering::Relaxed);
                to_server.write_all(&buffer[..length]).await.unwrap();
                // The rest of a request that arrived in several parts.
                while let Ok(length @ 1..) = requests.try_read(&mut buffer) {
                    to_server.write_all(&buffer[..length]).await.unwrap();
                }
            }
        };
        tokio::select! {
            () = delayed => {}
            _ = tokio::io::copy(&mut replies, &mut to_client) => {}
        }
        self.closed.fetch_add(1, Ordering::Relaxed);
    }
}

/// The client drops a call after 3 s, which closes its connection, so only two round trips fit.
#[tokio::test]
async fn slow_replies_fit_within_a_call() {
    let (server, proxy) = (Server::start(json!({})).await, Arc::new(Proxy::default()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let (target, shared) = (server.address.replace("http://", ""), Arc::clone(&proxy));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (proxy, server) = (Arc::clone(&shared), TcpStream::connect(&target).await.unwrap());
            tokio::spawn(async move { proxy.relay(client, server).await });
        }
    });
    let (store, key) = (ConsulStore::builder(address).build().unwrap(), "app/lock/job");
    let rounds = || proxy.rounds.swap(0, Ordering::Relaxed);

    server.store().build().unwrap().put(key, None, &Entry::new(None, HOUR, "")).await.unwrap();
    let mut version = store.get(key).await.unwrap().unwrap().version;
    assert_eq!(rounds(), 1);
    for write in ["acquisition", "renewal"] {
        version = store.put(key, Some(version), &lock("a", HOUR)).await.unwrap().unwrap();
        assert_eq!(rounds(), 2, "{write}");
    }
    store.probe(&Probe::default()).await.unwrap();
    // The probe does not wait for the third, which destroys its session.
    assert!(rounds() <= 2);
    assert_eq!(proxy.closed.load(Ordering::Relaxed), 0);
}
