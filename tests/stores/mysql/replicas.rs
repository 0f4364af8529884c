//! Connections that lead to a replica or to a demoted primary.

use std::{
    assert_matches,
    fmt::Debug,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use quorumlock::{
    ConnectError, Locker,
    store::{Entry, MySqlStore, Probe, Store, StoreError},
};
use sqlx::{MySqlPool, mysql::MySqlPoolOptions};
use tokio::time::Instant;

use super::{logging, rows, store, used};
use crate::support::{
    client::start_fleet,
    eventually,
    mysql::{MySql, is_mariadb},
    timing::{HOUR, LIMIT, SECS},
};

fn lock() -> Entry {
    Entry::new(Some("a".to_owned()), SECS(10), "")
}

/// Creates an account without global privileges, and returns its URL.
fn unprivileged(server: &MySql) -> String {
    server.sql("CREATE USER u@'127.0.0.1'; GRANT ALL ON app.* TO u@'127.0.0.1'");
    server.url().replace("root", "u")
}

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, StoreError>, cause: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(cause), "{error}");
}

/// Each call gets a store of its own, which has not probed the server.
async fn assert_all_calls_refused(server: &MySql, held: u64, cause: &str) {
    let record = Entry::new(None, HOUR, "");
    assert_refused(store(server).get("held").await, cause);
    assert_refused(store(server).get("absent").await, cause);
    assert_refused(store(server).list("").await, cause);
    assert_refused(store(server).put("held", Some(held), &lock()).await, cause);
    assert_refused(store(server).put("held", Some(1), &lock()).await, cause);
    assert_refused(store(server).put("absent", None, &lock()).await, cause);
    assert_refused(store(server).put("absent", None, &record).await, cause);
    assert_refused(store(server).delete("held", held).await, cause);
    assert_refused(store(server).sweep("").await, cause);
    assert_refused(store(server).probe(&Probe::default()).await, cause);
}

async fn assert_unfit(url: &str) {
    for builder in [Locker::builder(), Locker::builder().inspect_only()] {
        let error = builder.urls(url).connect().await.unwrap_err();
        let names_the_option = error.to_string().contains("allow-replica=true");
        assert!(matches!(error, ConnectError::Unfit { .. }) && names_the_option, "{error}");
    }
}

#[tokio::test]
async fn running_replica_is_refused_unless_allowed() {
    let (primary, replica) = (logging(1), logging(2));
    replica.replicate_from(&primary);
    assert_unfit(&replica.url()).await;
    assert_eq!(replica.sql("SHOW TABLES"), "");

    start_fleet(&primary.url());
    let old = store(&primary);
    old.probe(&Probe::default()).await.unwrap();
    let held = old.put("held", None, &lock()).await.unwrap().unwrap();
    eventually("replication", LIMIT, || rows(&primary) == rows(&replica));
    assert_all_calls_refused(&replica, held, "running replica").await;
    let state = |server: &MySql| server.sql("SELECT * FROM quorumlock_state");
    assert_eq!((rows(&replica), state(&replica)), (rows(&primary), state(&primary)));

    replica.sql("STOP REPLICA SQL_THREAD");
    assert_unfit(&replica.url()).await;
    replica.sql("STOP REPLICA; START REPLICA SQL_THREAD");
    assert_unfit(&format!("{}?allow-replica=false", replica.url())).await;
    let url = unprivileged(&replica);
    if crate::support::summary::is_available("MariaDB", is_mariadb()) {
        assert_unfit(&url).await;
    }

    // The state row of the former primary stays current.
    replica.sql("STOP REPLICA");
    primary.replicate_from(&replica);
    assert_refused(old.probe(&Probe::default()).await, "running replica");
    assert_refused(old.put("absent", None, &lock()).await, "running replica");

    // A check of another connection does not clear the former primary.
    let pool = MySqlPoolOptions::new().max_connections(1).connect_lazy(&primary.url()).unwrap();
    let mixed = MySqlStore::from_pool(pool.clone());
    assert_refused(mixed.probe(&Probe::default()).await, "running replica");
    for (server, is_primary) in [(&replica, true), (&primary, false)] {
        pool.set_connect_options(server.url().parse().unwrap());
        pool.acquire().await.unwrap().close().await.unwrap();
        assert_eq!(mixed.get("held").await.is_ok(), is_primary);
    }

    let by_url = Locker::open(&format!("{}?allow-replica=true", primary.url())).await.unwrap();
    let pool = MySqlPool::connect(&primary.url()).await.unwrap();
    let by_pool = Locker::builder().store(MySqlStore::from_pool(pool).allow_replica());
    let _guard = by_url.try_acquire("x").await.unwrap();
    assert!(by_pool.connect().await.unwrap().try_acquire("x").await.unwrap_err().is_contended());

    primary.sql("STOP REPLICA");
    assert!(old.put("absent", None, &lock()).await.unwrap().is_some());
}

#[tokio::test]
async fn diagnosis_reports_an_unchecked_role() {
    let server = used(MySql::start());
    for (url, can_check) in [(server.url(), true), (unprivileged(&server), false)] {
        let warnings = Locker::open(&url).await.unwrap().diagnose().await[0].warnings.concat();
        assert_eq!(warnings.contains("REPLICATION CLIENT"), !can_check, "{warnings}");
    }
}

#[tokio::test]
async fn read_only_server_is_neither_read_nor_written() {
    let mut server = used(MySql::start());
    store(&server).probe(&Probe::default()).await.unwrap();
    let held = store(&server).put("held", None, &lock()).await.unwrap().unwrap();
    server.sql("SET GLOBAL read_only = ON");
    assert_all_calls_refused(&server, held, "read-only").await;

    server.restart_with("--innodb-read-only");
    assert_refused(store(&server).get("held").await, "read-only");
    assert_refused(store(&server).probe(&Probe::default()).await, "read-only");
    let write = store(&server).put("held", Some(held), &lock()).await;
    assert_matches!(write, Err(StoreError::Unwritable(_)));
}

#[tokio::test]
async fn pool_discards_its_connections_to_a_demoted_primary() {
    let (old, new) = (used(MySql::start()), used(MySql::start()));
    let record = Entry::new(None, HOUR, "done");
    for server in [&old, &new] {
        store(server).probe(&Probe::default()).await.unwrap();
    }
    store(&new).put("job", None, &record).await.unwrap().unwrap();
    let url = unprivileged(&old);
    old.sql("SET GLOBAL read_only = ON");

    for is_write in [false, true] {
        // With one connection, no call can avoid the old one by opening another.
        let pool = MySqlPoolOptions::new().max_connections(1).connect(&url).await.unwrap();
        pool.set_connect_options(new.url().parse().unwrap());
        let store = MySqlStore::from_pool(pool);
        if is_write {
            assert_refused(store.put("other", None, &record).await, "read-only");
        } else {
            assert_refused(store.get("job").await, "read-only");
        }
        assert_eq!(store.get("job").await.unwrap().unwrap().entry, record);
    }
}

#[tokio::test]
async fn read_only_server_costs_a_pool_few_connections() {
    let server = used(MySql::start());
    store(&server).probe(&Probe::default()).await.unwrap();
    server.sql("SET GLOBAL read_only = ON");
    let opened = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&opened);
    let pool = MySqlPoolOptions::new().max_connections(2).after_connect(move |_, _| {
        counter.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Ok(()) })
    });
    let store = MySqlStore::from_pool(pool.connect(&server.url()).await.unwrap());
    let started = Instant::now();
    for _ in 0..50 {
        assert_refused(store.get("job").await, "read-only");
    }
    let (opened, seconds) = (opened.load(Ordering::Relaxed), started.elapsed().as_secs());
    assert!(opened <= 2 * (seconds + 2), "{opened} connections in {seconds} s");
}

#[tokio::test]
async fn select_limit_hides_neither_entries_nor_a_replica() {
    let (primary, replica) = (logging(1), logging(2));
    replica.replicate_from(&primary);
    let url = unprivileged(&replica);
    start_fleet(&primary.url());
    for server in [&primary, &replica] {
        server.sql("SET GLOBAL sql_select_limit = 1");
    }
    let store = store(&primary);
    store.probe(&Probe::default()).await.unwrap();
    for key in ["a1", "a2"] {
        store.put(key, None, &lock()).await.unwrap().unwrap();
    }
    assert_eq!(store.list("a").await.unwrap().len(), 2);
    replica.sql("STOP REPLICA IO_THREAD");
    assert_unfit(&if is_mariadb() { url } else { replica.url() }).await;
}
