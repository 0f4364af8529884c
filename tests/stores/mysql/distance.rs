//! A server with a long round trip.

use futures::{StreamExt, stream};
use quorumlock::{
    LockOptions, Locker,
    store::{MySqlStore, Probe, Store},
};
use sqlx::MySqlPool;
use tokio::time::{sleep, timeout};

use super::{store, used};
use crate::support::{
    Proxy,
    mysql::MySql,
    timing::{MINUTE, MS},
};

#[tokio::test]
async fn probe_needs_few_round_trips_even_on_a_new_connection() {
    let server = used(MySql::start());
    store(&server).probe(&Probe::default()).await.unwrap();
    let proxy = Proxy::start(server.port());
    let url = format!("mysql://root@{}/app?ssl-mode=DISABLED", proxy.addr());
    let store = MySqlStore::open(&url.parse().unwrap());
    // The second probe may start with a ping.
    for limit in [8, 5] {
        let before = proxy.requests();
        store.probe(&Probe::default()).await.unwrap();
        let requests = proxy.requests() - before;
        assert!((1..=limit).contains(&requests), "{requests} requests, and the limit is {limit}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn client_recovers_although_its_probe_outlasts_the_timeout_of_a_call() {
    let server = used(MySql::start());
    let proxy = Proxy::start(server.port());
    let url = format!("mysql://root@{}/app?ssl-mode=DISABLED", proxy.addr());
    let store = MySqlStore::from_pool(MySqlPool::connect_lazy(&url).unwrap());
    let locker = Locker::builder().store(store).connect_timeout(MINUTE).connect().await.unwrap();
    let until_ready_is = async |is_ready| {
        while locker.is_ready() != is_ready {
            sleep(MS(20)).await;
        }
    };
    proxy.cut();
    timeout(MINUTE, until_ready_is(false)).await.unwrap();
    proxy.delay(MS(200));
    timeout(MINUTE, until_ready_is(true)).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn default_pool_has_room_beside_eighty_locks_at_20_ms() {
    const HELD: usize = 80;

    let server = used(MySql::start());
    let proxy = Proxy::start(server.port());
    let url = format!("mysql://root@{}/app?ssl-mode=DISABLED", proxy.addr());
    let store = MySqlStore::from_pool(MySqlPool::connect_lazy(&url).unwrap());
    let locker = Locker::builder().store(store).connect_timeout(MINUTE).connect().await.unwrap();
    proxy.delay(MS(10));
    let acquire = async |index: usize| locker.acquire(&format!("lock-{index}")).await.unwrap();
    let guards: Vec<_> = stream::iter(0..HELD).map(acquire).buffered(4).collect().await;

    // The client limits new locks once it has measured its renewals.
    for _ in 0..2 {
        let latest = server.sql("SELECT MAX(version) FROM quorumlock_entries");
        let renewed = format!(
            "SELECT COUNT(*) FROM quorumlock_entries WHERE holder IS NOT NULL AND version > {latest}"
        );
        while server.sql(&renewed) != HELD.to_string() {
            assert!(guards.iter().all(|guard| !guard.is_lost()));
            sleep(MS(250)).await;
        }
    }
    // A busy machine delays renewals, and can use up the room for a while.
    drop(locker.with_options(LockOptions::new().wait_timeout(MINUTE)).acquire("x").await.unwrap());
}
