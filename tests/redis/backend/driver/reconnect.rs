//! Reconnection and connection shutdown.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::{AcquireError, Drained, Locker, LockerBuilder, NodeState};
use tokio::time::{sleep, timeout};

use crate::support::{
    Fleet, Proxy, Server,
    checks::{all_vote, no_keys},
    client::{builder, connect_with},
    eventually,
    timing::LIMIT,
};

fn patient() -> LockerBuilder {
    // Long enough that a timeout cannot mask the behaviour under test.
    builder().node_timeout(Duration::from_secs(4))
}

// A disconnect between two handshake commands is the hardest to detect, because no request is in
// flight. Many clients in different phases make it likely to occur.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn client_reconnects_after_a_disconnect_during_the_handshake() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let connects =
        join_all((0..48).map(|_| Locker::builder().urls(&proxy.url()).new_fleet().connect())).await;
    let lockers: Vec<Locker> = connects.into_iter().map(Result::unwrap).collect();
    for phase in 0..10 {
        let connections = proxy.connections();
        proxy.cut_once();
        let offset = Duration::from_micros(250).saturating_mul(phase);
        eventually("the first to reconnect", LIMIT, || proxy.connections() > connections);
        sleep(offset).await;
        proxy.cut_once();
        // An attempt that misses the disconnect takes five seconds to time out.
        eventually("all to vote", Duration::from_secs(4), || {
            proxy.open() == lockers.len() && lockers.iter().all(all_vote)
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_completes_pending_releases_and_closes_connections() {
    let fleet = Fleet::start(3);
    let locker = connect_with(&fleet, patient()).await;
    let names: Vec<String> = (0..50).map(|number| format!("r{number}")).collect();
    drop(join_all(names.iter().map(|name| locker.try_acquire(name))).await);
    assert_eq!(locker.shutdown().await, Drained::default());
    assert!(no_keys(&fleet), "shutdown completes pending releases");
    for server in &fleet {
        eventually("its connections to end", LIMIT, || server.clients() == 0);
    }

    let again = timeout(LIMIT, locker.shutdown()).await.unwrap();
    assert_eq!(again, Drained::default());
    assert_eq!(locker.try_acquire("r").await.unwrap_err(), AcquireError::ShutDown);
    assert_eq!(locker.acquire("r").await.unwrap_err(), AcquireError::ShutDown);
    assert!(locker.nodes().iter().all(|node| node.state == NodeState::ShutDown));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connections_end_with_the_last_handle_and_the_last_guard() {
    let fleet = Fleet::start(3);
    let locker = connect_with(&fleet, patient()).await;
    let clone = locker.clone();
    let (released, dropped) =
        (locker.acquire("a").await.unwrap(), locker.acquire("b").await.unwrap());
    drop(locker);
    clone.acquire("c").await.unwrap().release().await.unwrap();
    drop(clone);

    released.release().await.unwrap();
    assert!(fleet.iter().all(|server| server.clients() == 1), "a guard still needs them");
    drop(dropped);
    eventually("all connections to end", LIMIT, || fleet.iter().all(|n| n.clients() == 0));
    assert!(no_keys(&fleet), "the last release came first");
}
