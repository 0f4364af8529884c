//! Two writable servers behind a proxy. Circular replication stands in for Galera.

use std::assert_matches;

use quorumlock::store::{Entry, MySqlStore, Probe, Store, StoreError};
use sqlx::mysql::MySqlPoolOptions;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};

use super::{logging, store, used};
use crate::support::{
    client::start_fleet,
    eventually,
    mysql::MySql,
    timing::{LIMIT, SECS},
};

/// Returns the URL of a proxy that sends new connections to the latest port, and closes no old ones.
async fn proxy(port: watch::Receiver<u16>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("mysql://root@{}/app", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let address = ("127.0.0.1", *port.borrow());
            let mut server = TcpStream::connect(address).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    url
}

#[tokio::test]
async fn clients_follow_a_proxy_that_keeps_old_connections() {
    let (first, second) = (logging(1), logging(2));
    first.replicate_from(&second);
    second.replicate_from(&first);
    start_fleet(&format!("{}?allow-replica=true", first.url()));
    let state = |server: &MySql| {
        server.run("app", "SELECT server, epoch FROM quorumlock_state WHERE id = 1")
    };
    let replicated = || eventually("replication", LIMIT, || state(&first) == state(&second));
    let (selected, port) = watch::channel(first.port());
    let url = proxy(port).await;
    let open = || MySqlStore::open(&url.parse().unwrap()).allow_replica();
    let pool = MySqlPoolOptions::new().max_connections(1).connect(&url).await.unwrap();
    let (prober, writer, pooled) = (open(), open(), MySqlStore::from_pool(pool).allow_replica());
    for store in [&prober, &writer, &pooled] {
        store.probe(&Probe::default()).await.unwrap();
    }
    let lock = Entry::new(Some("a".to_owned()), SECS(10), "");
    let held = writer.put("held", None, &lock).await.unwrap();
    eventually("replication", LIMIT, || super::rows(&first) == super::rows(&second));

    selected.send_replace(second.port());
    let adopted = open().probe(&Probe::default()).await;
    assert_matches!(adopted, Err(StoreError::Quarantined(_)));
    replicated();
    let expected = state(&second);
    for store in [&prober, &pooled] {
        let error = store.probe(&Probe::default()).await.unwrap_err();
        assert!(error.to_string().contains("another server"), "{error}");
        let health = store.probe(&Probe::default()).await;
        assert_matches!(health, Ok(_) | Err(StoreError::Quarantined(_)));
    }
    writer.put("held", held, &lock).await.unwrap_err();
    assert!(writer.put("held", held, &lock).await.unwrap() > held, "the holder cannot renew");
    assert_eq!((state(&first), state(&second)), (expected.clone(), expected));
}

#[tokio::test]
async fn client_at_its_connection_limit_adopts_a_new_server() {
    let server = used(MySql::start());
    server.sql(
        "CREATE USER u@'127.0.0.1' WITH MAX_USER_CONNECTIONS 1; GRANT ALL ON app.* TO u@'127.0.0.1'",
    );
    let limited = MySqlStore::open(&server.url().replace("root", "u").parse().unwrap());
    limited.probe(&Probe::default()).await.unwrap();
    server.sql("UPDATE quorumlock_state SET server = 'other'");
    let probed = limited.probe(&Probe::default()).await;
    assert_matches!(probed, Err(StoreError::Quarantined(_)));
}

#[tokio::test]
async fn client_adopts_a_new_server_behind_a_proxy_that_queues_connections() {
    let server = used(MySql::start());
    store(&server).probe(&Probe::default()).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("mysql://root@{}/app", listener.local_addr().unwrap());
    let limited = MySqlStore::open(&url.parse().unwrap());
    let fail_over = async || {
        server.sql("UPDATE quorumlock_state SET server = 'other'");
        let probed = timeout(LIMIT, limited.probe(&Probe::default())).await.unwrap();
        assert_matches!(probed, Err(StoreError::Quarantined(_)));
    };
    let serve_one = async {
        let (mut client, _) = listener.accept().await.unwrap();
        let mut upstream = TcpStream::connect(("127.0.0.1", server.port())).await.unwrap();
        tokio::spawn(async move { copy_bidirectional(&mut client, &mut upstream).await });
    };
    tokio::join!(fail_over(), serve_one);
    let queued = timeout(SECS(1) / 10, listener.accept()).await;
    assert!(queued.is_err(), "a new connection needs no second one");
    fail_over().await;
}
