//! Failures of servers, sessions and holders.

use std::{
    assert_matches,
    cell::Cell,
    time::{Duration, Instant},
};

use quorumlock::{
    LockGuard, Locker,
    store::{Probe, Store, StoreError},
};
use quorumlock_zookeeper::ZooKeeperStore;
use tokio::{net::TcpListener, runtime::Runtime, task::spawn_blocking, time::timeout};

use crate::{
    ensemble::Ensemble,
    proxy::{Mode, Proxy},
    support::{assert_rejected, builder, eventually, locker, store, within},
};

/// Outlasts an election or a session timeout on a loaded machine.
const TTL: Duration = Duration::from_secs(45);

async fn holder(address: &str, ttl: Duration) -> Locker {
    builder(ZooKeeperStore::new(address)).ttl(ttl).connect().await.unwrap()
}

/// Waits for the next renewal, and checks that the lock still excludes another client.
async fn assert_survives(guard: &LockGuard, other: &Locker) {
    let mut previous = guard.remaining();
    eventually("a renewal", async || {
        let remaining = guard.remaining();
        assert!(!remaining.is_zero(), "the lock was lost");
        remaining > std::mem::replace(&mut previous, remaining)
    })
    .await;
    let is_contended = async || other.try_acquire("report").await.unwrap_err().is_contended();
    eventually("a refusal", is_contended).await;
}

#[tokio::test]
async fn lock_survives_a_leader_election() {
    let ensemble = Ensemble::start().await;
    let (holder, other) =
        (holder(&ensemble.address(), TTL).await, locker(&ensemble.address()).await);
    let guard = holder.acquire_fenced("report").await.unwrap();
    let (token, killed) = (guard.token().get(), Instant::now());
    ensemble.replace_leader().await;
    other.acquire("unrelated").await.unwrap().release().await.unwrap();
    println!("granted a lock {:.2?} after the leader was killed", killed.elapsed());
    assert_survives(&guard, &other).await;
    guard.release().await.unwrap();
    let next = other.acquire_fenced("report").await.unwrap().token().get();
    assert!(next >> 32 > token >> 32, "{next:#x} followed {token:#x}");
}

#[tokio::test]
async fn lock_survives_an_expired_session() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.address_of(0)).await;
    let (holder, other) = (holder(&proxy.address, TTL).await, locker(&ensemble.address()).await);
    let (guard, session) = (holder.acquire("report").await.unwrap(), proxy.session());
    assert!(ensemble.has_session(session).await);
    proxy.set(Mode::Cut);
    eventually("the session to expire", async || !ensemble.has_session(session).await).await;
    assert!(other.try_acquire("report").await.unwrap_err().is_contended());
    proxy.set(Mode::Forward);
    assert_survives(&guard, &other).await;
    guard.release().await.unwrap();
    other.try_acquire("report").await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn lock_of_an_unreachable_holder_is_taken_after_its_validity() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.address_of(0)).await;
    let (holder, other) = (locker(&proxy.address).await, locker(&ensemble.address()).await);
    let guard = holder.acquire("report").await.unwrap();
    proxy.set(Mode::Cut);
    let crashed = Instant::now();
    let _next = other.acquire("report").await.unwrap();
    assert!(guard.remaining().is_zero(), "two clients hold the lock");
    println!("took over after {:.3?}", crashed.elapsed());
}

#[tokio::test]
async fn readiness_follows_the_quorum() {
    let ensemble = Ensemble::start().await;
    let locker = locker(&ensemble.address()).await;
    assert!(locker.is_ready());
    ensemble.kill(0);
    ensemble.kill(1);
    eventually("the loss of readiness", async || !locker.is_ready()).await;
    let names_the_cause =
        async || locker.try_acquire("report").await.unwrap_err().to_string().contains("no quorum");
    eventually("an error that names the cause", names_the_cause).await;
    let probed = ZooKeeperStore::new(ensemble.address()).probe(&Probe::default()).await;
    assert_matches!(probed, Err(StoreError::Unavailable(_)));

    ensemble.restore().await;
    eventually("readiness", async || locker.is_ready()).await;
    locker.acquire("report").await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn close_ends_the_session() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.address_of(ensemble.leader().await)).await;
    let store = store(&proxy.address).await;
    assert!(ensemble.has_session(proxy.session()).await);
    store.close().await;
    assert!(!ensemble.has_session(proxy.session()).await);
    assert_rejected(store.get("key").await, "closed");
}

#[tokio::test]
async fn slow_replies_keep_their_session() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.address_of(0)).await;
    let (store, session) = (store(&proxy.address).await, proxy.session());
    proxy.set(Mode::Slow);
    // The client drops a call that takes too long.
    assert!(timeout(Duration::from_secs(1), store.get("key")).await.is_err());
    store.get("key").await.unwrap();
    assert_eq!(proxy.session(), session);
}

#[tokio::test]
async fn call_tries_each_server_once_during_an_outage() {
    let (server, connections) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Cell::new(0));
    let store = ZooKeeperStore::new(server.local_addr().unwrap().to_string());
    let refuse = async {
        while let Ok(_connection) = server.accept().await {
            connections.set(connections.get() + 1);
        }
    };
    let calls = async {
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(4) {
            store.get("key").await.unwrap_err();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        connections.set(0);
        store.get("key").await.unwrap_err();
    };
    tokio::select! {
        () = refuse => panic!("the listener failed"),
        () = calls => assert_eq!(connections.get(), 1),
    }
}

#[tokio::test]
async fn paused_waiter_blocks_no_call() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let store = ZooKeeperStore::new(server.local_addr().unwrap().to_string());
    let (mut connecting, mut paused) =
        (Box::pin(store.get("key")), Box::pin(store.changed("key", None)));
    assert!(timeout(Duration::ZERO, &mut connecting).await.is_err());
    timeout(Duration::ZERO, &mut paused).await.ok();
    drop(connecting);
    within("the store to close", store.close()).await;
}

#[tokio::test]
async fn session_is_replaced_after_its_runtime_ends() {
    let ensemble = Ensemble::start().await;
    let address = ensemble.address();
    let open = move || Runtime::new().unwrap().block_on(store(&address));
    let (used, closed) = spawn_blocking(move || (open(), open())).await.unwrap();
    within("a read", used.get("key")).await.unwrap();
    within("the store to close", closed.close()).await;
}

#[tokio::test]
async fn unresponsive_server_does_not_stall_a_new_session() {
    let ensemble = Ensemble::start().await;
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("{}, {}", unresponsive.local_addr().unwrap(), ensemble.address_of(0));
    // The order of the servers is random. An attempt waits 2.5 s for the unresponsive one.
    for _ in 0..12 {
        let store = ZooKeeperStore::new(&address);
        timeout(Duration::from_millis(2_400), store.get("key")).await.unwrap().unwrap();
    }
}
