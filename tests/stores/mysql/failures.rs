//! Crashes, failovers, replicas and sessions that block the tables.

use std::assert_matches;

use futures::{StreamExt, stream::FuturesUnordered};
use quorumlock::{
    LockOptions, Locker, NodeState, ResumeError,
    store::{Entry, MySqlStore, Probe, Store, StoreError},
};
use sqlx::{Connection, Executor, MySqlConnection, mysql::MySqlPoolOptions};
use tokio::time::{Instant, timeout};

use super::{logging, rows, store, used};
use crate::{
    sql,
    support::{
        Proxy, eventually,
        futures::eventually_async,
        mysql::{MySql, is_mariadb},
        quarantine::connect_despite_quarantine,
        timing::{HOUR, LIMIT, MS, SECS},
    },
};

/// Counts TCP connections. `MySql::sql` uses the Unix socket.
fn connections(server: &MySql) -> u32 {
    let count = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE HOST LIKE '%:%'";
    server.sql(count).parse().unwrap()
}

#[track_caller]
fn assert_closed_gracefully(server: &MySql) {
    eventually("the connections to close", LIMIT, || connections(server) == 0);
    let aborted = server.sql("SHOW GLOBAL STATUS LIKE 'Aborted_clients'");
    assert_eq!(aborted, "Aborted_clients\t0", "{}", server.log());
}

/// The availability cases rely on this. MySQL serves each connection on a thread of its own.
#[tokio::test]
async fn frozen_server_sends_no_reply() {
    let server = used(MySql::start());
    let mut connection = MySqlConnection::connect(&server.url()).await.unwrap();
    for _ in 0..200 {
        server.freeze();
        let mut query = connection.execute("DO 1");
        timeout(MS(5), &mut query).await.expect_err("a reply from a frozen server");
        server.thaw();
        query.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn asynchronous_failover_gives_no_second_holder_and_revives_no_ticket() {
    let (primary, replica) = (logging(1), logging(2));
    replica.replicate_from(&primary);
    let settings = Locker::builder().urls(&primary.url()).new_fleet().max_ttl(SECS(14));
    let old = settings.connect().await.unwrap();
    let long = old.with_options(LockOptions::new().ttl(SECS(14)));
    long.acquire("released").await.unwrap().release().await.unwrap();
    let ticket = old.acquire("detached").await.unwrap().detach(HOUR).await.unwrap();
    eventually("replication", LIMIT, || rows(&primary) == rows(&replica));

    replica.sql("STOP REPLICA; SET GLOBAL read_only = ON");
    let replicated = rows(&replica).unwrap();
    let new = Locker::open(&replica.url()).await.unwrap();
    let error = new.try_acquire("absent").await.unwrap_err();
    assert!(error.to_string().contains("read-only") && !new.is_ready(), "{error}");
    assert_eq!(rows(&replica).unwrap(), replicated);

    old.resume(&ticket).await.unwrap().release().await.unwrap();
    let lost = [
        long.acquire_fenced("released").await.unwrap(),
        long.acquire_fenced("absent").await.unwrap(),
    ];
    primary.kill();
    replica.sql("SET GLOBAL read_only = OFF");
    let take_over = lost.iter().map(async |lost| {
        let guard = new.acquire_fenced(lost.resource()).await.unwrap();
        assert!(lost.is_lost(), "two holders of {}", lost.resource());
        assert!(guard.token() > lost.token());
    });
    futures::future::join_all(take_over).await;
    assert_eq!(new.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
}

/// Without a probe in between, only the statements themselves can notice the restart.
#[tokio::test]
async fn writes_notice_a_crash_by_themselves() {
    let server = used(MySql::with_args(&["--innodb-flush-log-at-trx-commit=0"]));
    let (store, lock) =
        (store(&server), |holder: &str| Entry::new(Some(holder.to_owned()), SECS(60), ""));
    store.probe(&Probe::default()).await.unwrap();
    let version = store.put("held", None, &lock("a")).await.unwrap();
    server.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 1; CREATE TABLE flushed (id INT)");
    let mut generation = store.get("held").await.unwrap().unwrap().epoch;
    for (key, expected) in [("held", version), ("new", None)] {
        server.restart();
        // The first call may find a closed connection.
        store.get("held").await.ok();
        let refusal = store.put(key, expected, &lock("b")).await;
        assert_matches!(refusal, Err(StoreError::Quarantined(left)) if left > SECS(30));
        let previous =
            std::mem::replace(&mut generation, store.get("held").await.unwrap().unwrap().epoch);
        assert_ne!(previous, generation);
    }
    assert!(
        store.put("held", version, &lock("a")).await.unwrap() > version,
        "the holder cannot renew"
    );
}

#[tokio::test]
async fn other_users_of_uuid_short_start_no_quarantine() {
    let server = used(MySql::start());
    let store = store(&server);
    store.probe(&Probe::default()).await.unwrap();
    let generation = server.sql("SELECT epoch FROM quorumlock_state WHERE id = 1");
    for _ in 0..3 {
        server.sql("DO BENCHMARK(4000000, UUID_SHORT())");
        store.probe(&Probe::default()).await.unwrap();
    }
    assert_eq!(server.sql("SELECT epoch FROM quorumlock_state WHERE id = 1"), generation);
}

#[tokio::test]
async fn dropped_tables_are_recreated_with_a_quarantine() {
    let server = used(MySql::start());
    let locker = Locker::open(&server.url()).await.unwrap();
    let _lost = locker.acquire("x").await.unwrap();
    server.sql("DROP TABLE quorumlock_entries, quorumlock_state");
    let is_quarantined = || matches!(locker.nodes()[0].state, NodeState::Quarantined { .. });
    eventually_async("a quarantine", 2 * LIMIT, is_quarantined).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn backup_lock_is_explained_and_piles_up_no_connections() {
    let server = used(MySql::start());
    let locker = Locker::open(&server.url()).await.unwrap();
    let mut backup = MySqlConnection::connect(&server.url()).await.unwrap();
    backup.execute("FLUSH TABLES WITH READ LOCK").await.unwrap();
    for _ in 0..2 {
        let error = locker.try_acquire("x").await.unwrap_err();
        let message = error.to_string();
        assert!(
            message.contains("such as a backup") || message.contains("a table lock"),
            "{error}"
        );
    }
    eventually_async("the status", LIMIT, || !locker.is_ready()).await;
    backup.close().await.unwrap();
    locker.acquire("x").await.unwrap().release().await.unwrap();
    locker.shutdown().await;
    assert_closed_gracefully(&server);
}

#[tokio::test]
async fn refusal_closes_idle_connections_without_aborting_them() {
    let server = used(MySql::start());
    let store = store(&server);
    store.probe(&Probe::default()).await.unwrap();
    // Two blocked calls use two connections, and leave no handshake unfinished.
    let mut blocker = MySqlConnection::connect(&server.url()).await.unwrap();
    blocker.execute("LOCK TABLES quorumlock_entries WRITE").await.unwrap();
    let (first, second) = tokio::join!(store.get("a"), store.get("b"));
    assert!(first.is_err() && second.is_err());
    blocker.close().await.unwrap();
    eventually("the blocker to leave", LIMIT, || connections(&server) == 2);

    server.sql("SET GLOBAL read_only = ON");
    store.probe(&Probe::default()).await.unwrap_err();
    assert_closed_gracefully(&server);
}

#[tokio::test]
async fn refused_session_settings_abort_no_connection() {
    let server = used(MySql::start());
    // The driver's own settings use up the limit.
    server.sql(
        "CREATE USER limited@'127.0.0.1' WITH MAX_QUERIES_PER_HOUR 1; \
         GRANT ALL ON app.* TO limited@'127.0.0.1'",
    );
    let store = MySqlStore::open(&server.url().replace("root", "limited").parse().unwrap());
    let error = store.get("a").await.unwrap_err();
    assert!(error.to_string().contains("max_que"), "{error}");
    assert_closed_gracefully(&server);
}

#[tokio::test]
#[ignore = "slow"]
async fn holder_survives_connections_that_stop_answering() {
    let server = used(MySql::start());
    let proxy = Proxy::start(server.port());
    let locker = Locker::open(&format!("mysql://root@{}/app", proxy.addr())).await.unwrap();
    let guards = locker.acquire_all(["a", "b", "c"]).await.unwrap();
    proxy.stall_existing();
    tokio::time::sleep(SECS(11)).await;
    guards.release().await.unwrap();
    eventually_async("the status", LIMIT, || locker.nodes()[0].state == NodeState::Voting).await;
}

#[tokio::test]
async fn restore_is_left_alone_and_starts_a_quarantine() {
    let server = used(MySql::start());
    let locker = Locker::open(&server.url()).await.unwrap();
    let ticket = locker.acquire("x").await.unwrap().detach(HOUR).await.unwrap();
    // Creation times have whole seconds.
    tokio::time::sleep(SECS(1)).await;
    server.sql("CREATE TABLE e AS SELECT * FROM quorumlock_entries; CREATE TABLE s AS SELECT * FROM quorumlock_state");
    locker.resume(&ticket).await.unwrap().release().await.unwrap();
    let _lost = locker.acquire("y").await.unwrap();

    server.sql("DROP TABLE quorumlock_entries, quorumlock_state");
    locker.try_acquire("z").await.unwrap_err();
    eventually_async("the status", LIMIT, || {
        locker.nodes()[0].state.to_string().contains("restore")
    })
    .await;
    server.sql(&MySqlStore::SCHEMA.replace("IF NOT EXISTS", ""));
    server.sql("INSERT INTO quorumlock_entries SELECT * FROM e; INSERT INTO quorumlock_state SELECT * FROM s");
    let new = connect_despite_quarantine(Locker::builder().urls(&server.url())).await;
    assert!(new.try_acquire("y").await.unwrap_err().to_string().contains("quarantined"));
    assert!(new.holder("x").await.unwrap().unwrap().is_detached());
    assert_eq!(new.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
    assert!(new.holder("x").await.unwrap().is_none());
    let mut longer = Probe::default();
    longer.longest_ttl = SECS(60);
    let refusal = store(&server).probe(&longer).await;
    assert_matches!(refusal, Err(StoreError::Quarantined(left)) if left > SECS(30));
}

#[tokio::test]
async fn pool_connection_in_an_open_transaction_grants_nothing() {
    let server = used(MySql::start());
    let pool = MySqlPoolOptions::new().max_connections(1).connect(&server.url()).await.unwrap();
    let locker =
        Locker::builder().store(MySqlStore::from_pool(pool.clone())).connect().await.unwrap();
    pool.execute("BEGIN").await.unwrap();
    assert!(locker.try_acquire("x").await.unwrap_err().to_string().contains("open transaction"));
    pool.execute("ROLLBACK").await.unwrap();
    locker.try_acquire("x").await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn blocked_writes_end_and_leave_half_of_the_pool_to_the_application() {
    let server = used(MySql::start());
    let pool = MySqlPoolOptions::new().max_connections(8).connect(&server.url()).await.unwrap();
    let (store, entry) = (MySqlStore::from_pool(pool.clone()), Entry::new(None, HOUR, ""));
    store.probe(&Probe::default()).await.unwrap();
    let mut blocker = MySqlConnection::connect(&server.url()).await.unwrap();
    blocker.execute("BEGIN; SELECT * FROM quorumlock_state FOR UPDATE").await.unwrap();
    let error = timeout(LIMIT, store.put("x", None, &entry)).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("keeps the tables locked"), "{error}");

    // No write returns its connection within the lock timeout, so the pool's size shows their share.
    // Writes to one key would run one at a time.
    let put = async |key: u32| store.put(&key.to_string(), None, &entry).await;
    let mut writes: FuturesUnordered<_> = (0..40).map(put).collect();
    let started = Instant::now();
    while started.elapsed() < MS(500) {
        assert!(pool.size() < 8, "the application would get no connection");
        timeout(MS(10), writes.next()).await.ok();
    }
    drop(pool.acquire().await.unwrap());
}

#[tokio::test]
async fn concurrency_fits_the_size_of_a_shared_pool() {
    for (connections, expected) in [(1, 1), (5, 1), (10, 2), (100, 3)] {
        let pool = MySqlPoolOptions::new().max_connections(connections);
        let pool = pool.connect_lazy("mysql://127.0.0.1:1/app").unwrap();
        assert_eq!(MySqlStore::from_pool(pool).profile().concurrency, expected, "{connections}");
    }
}

#[tokio::test]
async fn application_never_gets_the_settings_of_a_call() {
    let server = used(MySql::start());
    let pool = MySqlPoolOptions::new().max_connections(1).connect(&server.url()).await.unwrap();
    let store = MySqlStore::from_pool(pool.clone());
    store.probe(&Probe::default()).await.unwrap();
    let settings = async || {
        let query =
            "SELECT CAST(CONCAT(@@innodb_lock_wait_timeout, ' ', @@lock_wait_timeout) AS CHAR)";
        sqlx::query_scalar::<_, String>(query).fetch_one(&pool).await.unwrap()
    };
    let expected =
        server.sql("SELECT CONCAT(@@innodb_lock_wait_timeout, ' ', @@lock_wait_timeout)");
    for polls in (1..15).cycle().take(42) {
        sql::cancel_after(polls, store.get("x")).await;
        assert_eq!(settings().await, expected);
    }

    // On a busy machine, none of those calls gets as far as its statement.
    let mut blocker = MySqlConnection::connect(&server.url()).await.unwrap();
    blocker.execute("LOCK TABLES quorumlock_entries WRITE").await.unwrap();
    let waits = "SELECT 1 FROM information_schema.processlist WHERE state LIKE '%metadata lock'";
    tokio::select! {
        () = async { while store.get("x").await.is_err() {} } => panic!("the table is not locked"),
        () = eventually_async("a blocked call", LIMIT,|| !server.sql(waits).is_empty()) => {}
    }
    blocker.execute("UNLOCK TABLES").await.unwrap();
    assert_eq!(settings().await, expected);

    pool.execute("SET autocommit = 0").await.unwrap();
    store.get("x").await.unwrap();
    pool.execute("SET TRANSACTION READ WRITE").await.expect("a transaction is open");
}

/// At this isolation level, a plain read would return the floor from before the deletion.
#[tokio::test]
async fn insertion_waits_for_a_rising_floor() {
    let server = used(MySql::with_args(&["--transaction-isolation=READ-COMMITTED"]));
    let store = store(&server);
    store.probe(&Probe::default()).await.unwrap();
    let mut deleter = MySqlConnection::connect(&server.url()).await.unwrap();
    deleter.execute("BEGIN; UPDATE quorumlock_state SET token_floor = 1 << 52").await.unwrap();
    let entry = Entry::new(None, HOUR, "");
    store.put("x", None, &entry).await.unwrap_err();
    deleter.execute("COMMIT").await.unwrap();
    assert!(store.put("x", None, &entry).await.unwrap() > Some(1 << 52));
}

#[tokio::test]
async fn client_at_its_connection_limit_keeps_working() {
    let server = used(MySql::start());
    server.sql("CREATE USER u@'127.0.0.1' WITH MAX_USER_CONNECTIONS 1; GRANT ALL ON app.* TO u@'127.0.0.1'");
    let locker = Locker::open(&server.url().replace("root", "u")).await.unwrap();
    let names = (0..20).map(|index| index.to_string()).collect::<Vec<_>>();
    futures::future::try_join_all(names.iter().map(|name| locker.try_acquire(name))).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn stalled_commits_are_reported_and_fill_no_connections() {
    let server = used(logging(1));
    let locker = Locker::open(&server.url()).await.unwrap();
    server.sql(if is_mariadb() {
        "SET GLOBAL rpl_semi_sync_master_timeout = 600000, GLOBAL rpl_semi_sync_master_enabled = ON"
    } else {
        "INSTALL PLUGIN rpl_semi_sync_source SONAME 'semisync_source.so';
        SET GLOBAL rpl_semi_sync_source_timeout = 600000, GLOBAL rpl_semi_sync_source_enabled = ON"
    });
    let waiting = locker.with_options(LockOptions::new().wait_timeout(SECS(13)));
    futures::future::join_all(["a", "b", "c"].map(|name| waiting.acquire(name))).await;
    assert!(locker.nodes()[0].state.to_string().contains("semi-synchronous"), "{locker:?}");
    let sessions =
        server.sql("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE DB = 'app'");
    assert!(sessions.parse::<u32>().unwrap() <= 12, "{sessions} sessions");
    let store = store(&server);
    store.probe(&Probe::default()).await.unwrap_err();
    assert!(store.sweep("").await.unwrap_err().to_string().contains("semi-synchronous"));
}

#[tokio::test]
async fn unused_long_ttl_expires() {
    let server = used(MySql::start());
    let longest = || server.sql("SELECT longest_ttl_ms FROM quorumlock_state WHERE id = 1");
    Locker::builder().urls(&server.url()).max_ttl(HOUR).connect().await.unwrap().shutdown().await;
    let locker = Locker::open(&server.url()).await.unwrap();
    assert!(
        longest() == "3600000" && locker.diagnose().await[0].warnings.concat().contains("3600s")
    );
    server.sql("UPDATE quorumlock_state SET longest_until_ms = longest_until_ms - 25 * 3600000");
    let _guard = locker.try_acquire("x").await.unwrap();
    assert_eq!(longest(), "10000");
}
