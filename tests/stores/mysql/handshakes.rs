//! A stalled server must not count the client's handshakes as errors of its host.

use futures::future::join_all;
use tokio::time::sleep;

use super::*;
use crate::support::{
    Proxy,
    futures::eventually_async,
    timing::{MS, SECOND},
};

/// Starts a call every 50 ms for `seconds`, and cancels each after half a second.
async fn give_up_on_calls(store: &MySqlStore, seconds: u32) {
    let calls = (0..20 * seconds).map(async |index| {
        sleep(index * MS(50)).await;
        timeout(MS(500), store.get("a")).await.unwrap_err();
    });
    join_all(calls).await;
}

fn status(server: &MySql, name: &str) -> u32 {
    let row = server.sql(&format!("SHOW GLOBAL STATUS LIKE '{name}'"));
    row.split_whitespace().last().unwrap().parse().unwrap()
}

#[tokio::test]
#[ignore = "slow"]
async fn stall_leaves_no_abandoned_handshake_and_no_connection() {
    let server = used(MySql::start());
    let store = store(&server);
    let connections_before = status(&server, "Connections");
    server.freeze();
    // The store waits 15 s for a connection.
    give_up_on_calls(&store, 18).await;
    server.thaw();

    store.get("a").await.unwrap();
    // The store's idle connection, that of its latest handshake, and that of the query.
    eventually_async("the late handshakes", LIMIT, || status(&server, "Threads_connected") <= 3)
        .await;
    assert_eq!(status(&server, "Aborted_connects"), 0);
    assert!(status(&server, "Connections") > connections_before + 4);
}

#[tokio::test]
async fn silent_server_gets_few_handshakes_and_its_successor_is_found() {
    let silent = MySql::start();
    let successor = used(MySql::start());
    let proxy = Proxy::start(silent.port());
    let url = format!("mysql://root@{}/app", proxy.addr());
    let store = MySqlStore::open(&url.parse().unwrap());

    silent.freeze();
    give_up_on_calls(&store, 3).await;
    let before = proxy.connections();
    let started = std::time::Instant::now();
    give_up_on_calls(&store, 2).await;
    let seconds = started.elapsed().as_secs();
    assert!(proxy.connections() - before <= seconds + 1, "{before}, {}", proxy.connections());

    proxy.retarget(successor.port());
    timeout(10 * SECOND, store.get("a")).await.unwrap().unwrap();
}

#[tokio::test]
async fn doctor_advises_a_higher_limit_unless_the_host_is_exempt() {
    let server = used(MySql::start());
    server.sql("CREATE USER app; GRANT ALL ON *.* TO app");
    let warnings = async |port: u16| {
        let url = format!("mysql://app@127.0.0.1:{port}/app");
        open_new(&url).await.diagnose().await.remove(0).warnings.concat()
    };
    assert!(!warnings(server.port()).await.contains("max_connect_errors"));

    // The server exempts only 127.0.0.1, but other systems lack further loopback addresses.
    let other_host = || {
        tokio::net::TcpSocket::new_v4().and_then(|socket| {
            socket.bind("127.0.0.2:0".parse().unwrap())?;
            Ok(socket)
        })
    };
    if !crate::support::summary::is_available("127.0.0.2", other_host().is_ok()) {
        return;
    }
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, target) = (listener.local_addr().unwrap().port(), ([127, 0, 0, 1], server.port()));
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut upstream = other_host().unwrap().connect(target.into()).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut upstream).await },
            );
        }
    });
    assert!(warnings(port).await.contains("raise max_connect_errors"));
    server.sql("SET GLOBAL max_connect_errors = 10000");
    assert!(!warnings(port).await.contains("max_connect_errors"));
}
