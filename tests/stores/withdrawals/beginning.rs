//! The start of a fenced transaction on MySQL and SQLite.

use std::{io, time::Duration};

use quorumlock::{
    FencingToken,
    fenced::sqlx::{mysql, sqlite},
};
use sqlx::{Executor, MySqlPool, SqlitePool, mysql::MySqlPoolOptions, sqlite::SqlitePoolOptions};
use tokio::time::timeout;

use crate::support::{
    Proxy,
    futures::{eventually_async, give_up_after},
    logs::Logs,
    manual::assert_documented,
    mysql::MySql,
    timing::{LIMIT, MS},
};

const TOKEN: FencingToken = FencingToken::new(1);
const WRITES: &str = "CREATE TABLE writes (value int)";

#[tokio::test]
async fn mysql_begin_can_be_cancelled_at_any_step() {
    let server = MySql::start();
    server.sql(mysql::MIGRATION);
    server.sql(WRITES);
    // The delay makes each round trip take a poll of its own.
    let proxy = Proxy::start(server.port());
    proxy.delay(MS(2));
    let url = format!("mysql://root@{}/app", proxy.addr());

    for polls in 1.. {
        // A new connection also has to prepare the statements.
        let options = MySqlPoolOptions::new().max_connections(1).test_before_acquire(false);
        let pool = options.connect(&url).await.unwrap();
        let has_begun = give_up_after(polls, mysql::begin(&pool, "a", TOKEN))
            .await
            .map(Result::unwrap)
            .is_some();

        timeout(LIMIT, pool.execute("INSERT INTO writes VALUES (1)")).await.unwrap().unwrap();
        assert_eq!(server.sql("SELECT count(*) FROM writes"), polls.to_string());
        if has_begun {
            break;
        }
    }
}

include!("pool.rs");

#[tokio::test]
async fn documented_mysql_pool_survives_a_cancelled_begin() {
    assert_documented(include_str!("../../../docs/fencing.md"), include_str!("pool.rs"));
    let server = MySql::start();
    server.sql(WRITES);
    let proxy = Proxy::start(server.port());
    proxy.delay(MS(2));

    for polls in 1.. {
        let pool = connect(&format!("mysql://root@{}/app", proxy.addr())).await.unwrap();
        let has_begun = give_up_after(polls, pool.begin()).await.is_some();
        let has_returned = || pool.num_idle() == usize::try_from(pool.size()).unwrap();
        eventually_async("the connection's return", LIMIT, has_returned).await;

        pool.execute("INSERT INTO writes VALUES (1)").await.unwrap();
        assert_eq!(server.sql("SELECT count(*) FROM writes"), polls.to_string());
        if has_begun {
            break;
        }
    }
}

#[tokio::test]
async fn sqlite_transaction_can_be_cancelled_at_any_step() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/bank.db?mode=rwc", folder.path().display());
    let observer = SqlitePool::connect(&url).await.unwrap();
    observer.execute(sqlite::MIGRATION).await.unwrap();
    observer.execute(WRITES).await.unwrap();
    let pool = SqlitePoolOptions::new().max_connections(1).connect(&url).await.unwrap();

    for polls in 1.. {
        let begin = async { sqlite::check(pool.begin().await.unwrap(), "a", TOKEN).await.unwrap() };
        let has_begun = give_up_after(polls, begin).await.is_some();
        pool.execute("INSERT INTO writes VALUES (1)").await.unwrap();
        assert_eq!(observer.fetch_all("SELECT * FROM writes").await.unwrap().len(), polls);
        if has_begun {
            break;
        }
    }
}

#[tokio::test]
async fn mysql_and_sqlite_name_the_missing_migration() {
    let server = MySql::start();
    let pool = MySqlPool::connect(&server.url()).await.unwrap();
    let memory = SqlitePool::connect("sqlite::memory:").await.unwrap();
    for error in [
        mysql::begin(&pool, "a", TOKEN).await.unwrap_err(),
        sqlite::check(memory.begin().await.unwrap(), "a", TOKEN).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("MIGRATION"), "{error:?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn mysql_begin_warns_while_blocked_and_then_sees_the_commit() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let server = MySql::start();
    server.sql(mysql::MIGRATION);
    server.sql(WRITES);
    let pool = MySqlPool::connect(&server.url()).await.unwrap();
    let mut paused = mysql::begin(&pool, "a", TOKEN).await.unwrap();

    let (successor, ()) = tokio::join!(mysql::begin(&pool, "a", FencingToken::new(2)), async {
        eventually_async("the warning", LIMIT, || !logs.messages().is_empty()).await;
        paused.execute("INSERT INTO writes VALUES (1)").await.unwrap();
        paused.commit().await.unwrap();
    });
    assert_eq!(successor.unwrap().fetch_all("SELECT * FROM writes").await.unwrap().len(), 1);
    assert!(logs.take()[0].contains("idle_transaction_timeout"));
}

#[tokio::test]
async fn mysql_and_sqlite_readers_exclude_earlier_writers() {
    let server = MySql::start();
    server.sql(mysql::MIGRATION);
    server.sql("SET GLOBAL autocommit = 0");
    let pool = MySqlPool::connect(&server.url()).await.unwrap();
    let memory =
        SqlitePoolOptions::new().max_connections(1).connect("sqlite::memory:").await.unwrap();
    memory.execute(sqlite::MIGRATION).await.unwrap();

    let locker = quorumlock::Locker::open("memory://").await.unwrap();
    let stopped = locker.acquire_fenced("a").await.unwrap().token();
    let exclude = async |guard: &quorumlock::SharedGuard| {
        mysql::exclude_writers(&pool, "a", guard).await?;
        sqlite::exclude_writers(&memory, "a", guard).await?;
        anyhow::Ok(())
    };
    let read = locker.run_shared("a", async |first| {
        locker.run_shared("a", &exclude).await?;
        exclude(first).await
    });
    read.await.unwrap();

    assert_eq!(server.sql("SELECT count(*) FROM quorumlock_fence"), "1");
    assert!(mysql::begin(&pool, "a", stopped).await.unwrap_err().is_stale());
    assert!(
        sqlite::check(memory.begin().await.unwrap(), "a", stopped).await.unwrap_err().is_stale()
    );
}
