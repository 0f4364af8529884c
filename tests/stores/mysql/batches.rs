//! Concurrent calls that share a statement, and the limits on connections.

use std::{assert_matches, sync::Arc};

use futures::{FutureExt, future::join_all, poll};
use quorumlock::store::{Entry, MySqlStore, Probe, Result, Store, StoreError};
use sqlx::{Connection, Executor, MySqlConnection, mysql::MySqlPoolOptions};
use tokio::time::timeout;

use super::{rows, store, used};
use crate::support::{
    Proxy,
    futures::eventually_async,
    mysql::MySql,
    timing::{HOUR, LIMIT, SECS},
};

fn lock(holder: &str) -> Entry {
    Entry::new(Some(holder.to_owned()), SECS(10), "")
}

/// Starts a server with the locks `0` to `39`, which `a` holds at version 1.
async fn start() -> MySql {
    let server = used(MySql::start());
    store(&server).probe(&Probe::default()).await.unwrap();
    let values: Vec<_> = (0..40).map(|key| format!("('{key}', 'a', 'old', 1, 1, 1)")).collect();
    server.sql(&format!("INSERT INTO quorumlock_entries VALUES {}", values.join(",")));
    server
}

fn behind_proxy(server: &MySql) -> (Proxy, MySqlStore) {
    let proxy = Proxy::start(server.port());
    let url = format!("mysql://root@{}/app?ssl-mode=DISABLED", proxy.addr());
    let store = MySqlStore::open(&url.parse().unwrap());
    (proxy, store)
}

/// Starts calls on a new store, and leaves them unfinished, so that they occupy connections.
async fn park<F: Future>(calls: impl Iterator<Item = F>) -> impl Sized {
    let mut calls: Vec<_> = calls.map(Box::pin).collect();
    for call in &mut calls {
        assert!(poll!(call).is_pending());
    }
    calls
}

/// Makes a new store batch its reads and updates.
async fn keep_busy(store: &MySqlStore) -> impl Sized {
    (park((0..3).map(|_| store.list(""))).await, park((0..2).map(|_| store.get(""))).await)
}

async fn renew(store: &MySqlStore, key: impl ToString) -> Result<Option<u64>> {
    store.put_renewal(&key.to_string(), 1, &lock("a")).await
}

fn counter(server: &MySql, name: &str) -> u64 {
    let status = server.sql(&format!("SHOW GLOBAL STATUS LIKE '{name}'"));
    status.split('\t').nth(1).unwrap().parse().unwrap()
}

async fn block(server: &MySql, statement: &'static str) -> MySqlConnection {
    let mut blocker = MySqlConnection::connect(&server.url()).await.unwrap();
    blocker.execute("BEGIN").await.unwrap();
    blocker.execute(statement).await.unwrap();
    blocker
}

#[tokio::test]
async fn concurrent_calls_share_statements() {
    let server = start().await;
    let store = store(&server);
    let _busy = keep_busy(&store).await;
    let before = counter(&server, "Com_stmt_execute");

    let versions = join_all((0..40).map(|key| renew(&store, key))).await;
    let mut read =
        join_all((0..41).map(async |key| store.get(&key.to_string()).await.unwrap())).await;
    assert_eq!(counter(&server, "Com_stmt_execute") - before, 4);

    assert_eq!(read.pop(), Some(None));
    let generation = server.sql("SELECT epoch FROM quorumlock_state WHERE id = 1");
    for (stored, version) in read.into_iter().map(Option::unwrap).zip(versions) {
        assert_eq!(Some(stored.version), version.unwrap());
        assert_eq!(stored.entry, lock("a"));
        assert_eq!(stored.epoch.to_string(), generation);
    }
    let rounding = "SELECT DISTINCT expires_ms - ttl_ms - (version DIV 2048 + 1600000000000)";
    assert_eq!(server.sql(&format!("{rounding} FROM quorumlock_entries WHERE version > 0")), "1");
}

#[tokio::test]
async fn each_write_gets_its_own_outcome() {
    let server = start().await;
    let ahead = 1 << 52;
    let longest = "é".repeat(256);
    let too_long = format!("{longest}x");
    server.sql(&format!(
        "UPDATE quorumlock_entries SET version = {ahead} WHERE name = '2';
        UPDATE quorumlock_entries SET name = REPEAT(x'c3a9', 256) WHERE name = '9'"
    ));
    let writes = [
        ("0", 1, lock("first"), true),
        ("0", 1, lock("second"), false),
        ("1", 2, lock("stale"), false),
        ("absent", 1, lock("a"), false),
        ("2", ahead, lock(&"é".repeat(128)), true),
        ("3", 1, Entry::new(None, HOUR, ""), true),
        ("4", 1, Entry::new(None, HOUR, "record"), true),
        (&too_long, 1, lock("a"), false),
        (&longest, 1, lock("b"), true),
    ];
    let reader = store(&server);
    let store = store(&server);
    let _busy = keep_busy(&store).await;

    let puts =
        writes.iter().map(|(key, expected, entry, _)| store.put(key, Some(*expected), entry));
    for ((key, _, entry, applies), version) in writes.iter().zip(join_all(puts).await) {
        let version = version.unwrap();
        assert_eq!(version.is_some(), *applies, "{key}");
        let stored = reader.get(key).await.unwrap().filter(|stored| stored.entry == *entry);
        assert_eq!(stored.map(|stored| stored.version), version, "{key}");
    }
}

#[tokio::test]
async fn blocked_row_fails_only_its_own_write() {
    let server = start().await;
    let _blocker =
        block(&server, "SELECT * FROM quorumlock_entries WHERE name = '0' FOR UPDATE").await;
    let store = store(&server);
    let _busy = keep_busy(&store).await;
    let before = counter(&server, "Com_stmt_execute");

    let mut results = join_all((0..32).map(|key| renew(&store, key))).await;
    assert_matches!(results.remove(0), Err(StoreError::Unwritable(_)));
    assert!(results.iter().all(|result| matches!(result, Ok(Some(_)))), "{results:?}");
    // The batch, and the blocked write.
    assert_eq!(counter(&server, "Com_stmt_execute") - before, 2);
}

#[tokio::test]
async fn batch_makes_the_checks_of_an_unbatched_update() {
    let server = start().await;
    let store = store(&server);
    let _busy = keep_busy(&store).await;
    let long = Entry::new(Some("a".to_owned()), HOUR, "");
    store.put("0", Some(1), &long).await.unwrap().unwrap();
    assert_eq!(server.sql("SELECT longest_ttl_ms FROM quorumlock_state WHERE id = 1"), "3600000");

    // The first write finds the failover, and the second one its quarantine.
    server.sql("UPDATE quorumlock_state SET server = 'other'");
    for _ in 0..2 {
        let refusal = store.put("1", Some(1), &lock("b")).await;
        assert_matches!(refusal, Err(StoreError::Quarantined(_)));
    }
    renew(&store, 1).await.unwrap().unwrap();

    server.sql("SET GLOBAL read_only = ON");
    let before = rows(&server);
    renew(&store, 2).await.unwrap_err();
    assert_eq!(rows(&server), before);
}

#[tokio::test]
async fn batch_makes_the_checks_of_an_unbatched_read() {
    let server = start().await;
    server.sql("UPDATE quorumlock_entries SET data = '', expires_ms = 1 << 50 WHERE name = '0'");
    let writer = store(&server);
    writer.probe(&Probe::default()).await.unwrap();
    writer.get("0").await.unwrap();
    server.sql("UPDATE quorumlock_entries SET expires_ms = expires_ms - 3600000 WHERE name = '0'");

    let store = store(&server);
    let _busy = keep_busy(&store).await;
    assert!(store.get("0").await.unwrap().unwrap().age >= HOUR, "the noted lead is ignored");

    server.sql("SET GLOBAL read_only = ON");
    store.get("1").await.unwrap_err();
    server.sql("SET GLOBAL read_only = OFF; DELETE FROM quorumlock_state");
    assert!(store.get("1").await.unwrap().is_some());
}

#[tokio::test]
async fn version_is_exact_if_the_clocks_are_years_apart() {
    let server = start().await;
    let pool = MySqlPoolOptions::new().max_connections(20).after_connect(|connection, _| {
        Box::pin(async { connection.execute("SET timestamp = 1700000000").await.map(drop) })
    });
    let store = MySqlStore::from_pool(pool.connect_lazy(&server.url()).unwrap());
    let _busy = keep_busy(&store).await;
    let version = renew(&store, 0).await.unwrap().unwrap().to_string();
    assert_eq!(server.sql("SELECT version FROM quorumlock_entries WHERE name = '0'"), version);
}

#[tokio::test]
async fn cancelled_call_does_not_interrupt_its_batch() {
    let server = start().await;
    let (proxy, store) = behind_proxy(&server);
    let _busy = keep_busy(&store).await;
    renew(&store, 3).await.unwrap().unwrap();
    proxy.hold_requests();

    let mut first = Box::pin(renew(&store, 0));
    let mut second = Box::pin(renew(&store, 1));
    assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
    assert!(renew(&store, 2).now_or_never().is_none());
    tokio::select! {
        result = first => panic!("the batch has not paused: {result:?}"),
        () = eventually_async("the batch", LIMIT,|| proxy.held_bytes() > 0) => {}
    }

    proxy.pass();
    second.await.unwrap().unwrap();
    assert_eq!(
        server.sql("SELECT name FROM quorumlock_entries WHERE version > 1 ORDER BY name"),
        "0\n1\n3"
    );
}

#[tokio::test]
async fn only_a_batch_without_effect_is_repeated() {
    let server = start().await;
    let store = store(&server);
    let _busy = keep_busy(&store).await;
    let on_update = |action: &str| {
        server.sql(&format!(
            "DROP TRIGGER IF EXISTS fail;
            DELIMITER //
            CREATE TRIGGER fail BEFORE UPDATE ON quorumlock_entries FOR EACH ROW
            IF OLD.name = '0' THEN {action}; END IF //"
        ));
    };

    // The trigger hides the version of a successful write.
    let is_written = |key: u32| {
        server.sql(&format!("SELECT version > 1 FROM quorumlock_entries WHERE name = '{key}'"))
            == "1"
    };
    for (key, code) in (10..).zip([1064, 1114, 1140, 1205, 1213, 1290, 1461, 3973]) {
        on_update(&format!("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {code}"));
        let (_, other) = tokio::join!(renew(&store, 0), renew(&store, key));
        assert!(is_written(key), "{code}: {other:?}");
    }

    on_update("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1317");
    let (_, other) = tokio::join!(renew(&store, 0), renew(&store, 5));
    assert_matches!(other, Err(StoreError::Unavailable(_)));
    assert!(!is_written(5));
}

#[tokio::test]
async fn receipt_that_names_an_unwritten_row_is_an_unknown_outcome() {
    let server = start().await;
    let (proxy, store) = behind_proxy(&server);
    let _busy = keep_busy(&store).await;
    proxy.rewrite_once("BIT_OR(flag + 0)", "BIT_OR(       3)");
    let (_, absent) = tokio::join!(renew(&store, 0), renew(&store, "absent"));
    assert_matches!(absent, Err(StoreError::Unavailable(_)));
}

#[tokio::test]
async fn writes_of_one_key_occupy_one_connection() {
    let server = start().await;
    let store = store(&server);
    let entry = lock("a");
    let _stuck = park((0..20).map(|_| store.put("stuck", None, &entry))).await;
    store.put("other", None, &entry).await.unwrap().unwrap();
}

#[tokio::test]
async fn stuck_writes_leave_connections_for_holders() {
    let server = start().await;
    let store = store(&server);
    let insert = async |key: u32, entry: Entry| store.put(&key.to_string(), None, &entry).await;
    let record = || Entry::new(None, HOUR, "record");
    let _locks = park((100..120).map(|key| insert(key, lock("a")))).await;
    insert(200, record()).await.unwrap().unwrap();
    let too_long_for_a_batch = lock(&"a".repeat(300));
    let outdated = store.put("2", Some(7), &too_long_for_a_batch).await;
    assert_eq!(outdated.unwrap(), None);

    let _blocker =
        block(&server, "SELECT * FROM quorumlock_entries WHERE name = '0' FOR UPDATE").await;
    let _records = park([0, 201].into_iter().map(|key| insert(key, record()))).await;
    let refusal = timeout(LIMIT, insert(202, record())).await.unwrap();
    assert_matches!(refusal, Err(StoreError::Unwritable(_)));
    renew(&store, 1).await.unwrap().unwrap();
}

#[tokio::test]
async fn stuck_writes_leave_a_connection_for_an_unbatched_renewal() {
    let server = start().await;
    // If the client swept these rows, the blocker's range would extend to the held lock.
    server.sql("UPDATE quorumlock_entries SET ttl_ms = 3600000, expires_ms = (UNIX_TIMESTAMP() + 3600) * 1000");
    let store = Arc::new(store(&server));
    let locker = quorumlock::Locker::builder().store(Arc::clone(&store)).connect().await.unwrap();
    let too_long_for_a_batch = "x".repeat(600);
    let mut guard = locker.acquire(&too_long_for_a_batch).await.unwrap();

    let _blocker = block(
        &server,
        "SELECT * FROM quorumlock_entries FORCE INDEX (PRIMARY) WHERE name < '3' FOR UPDATE",
    )
    .await;
    let _stuck = park((10..30).map(async |key: u32| store.delete(&key.to_string(), 1).await)).await;
    guard.extend(SECS(10)).await.unwrap();
}

#[tokio::test]
async fn write_whose_version_a_trigger_hides_is_an_unknown_outcome() {
    let server = start().await;
    server.sql(
        "CREATE TABLE audit (writes INT);
        CREATE TRIGGER audited AFTER INSERT ON quorumlock_entries FOR EACH ROW INSERT INTO audit VALUES (1)",
    );
    let written = store(&server).put("new", None, &lock("a")).await;
    assert_matches!(written, Err(StoreError::Unavailable(_)));
}
