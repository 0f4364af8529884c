//! Safe update mode, and the classification of error codes.

use std::assert_matches;

use quorumlock::{
    FencingToken, Locker,
    fenced::sqlx::mysql::{MIGRATION, check, exclude_writers},
    store::{Entry, MySqlStore, Probe, Store, StoreError},
};
use sqlx::{Executor, MySqlPool, mysql::MySqlPoolOptions};

use super::{store, used};
use crate::support::{mysql::MySql, timing::HOUR};

async fn single_connection(server: &MySql) -> MySqlPool {
    MySqlPoolOptions::new().max_connections(1).connect(&server.url()).await.unwrap()
}

/// With GTIDs, the default of newer MySQL, a logged statement cannot write to a `MEMORY` table too.
fn without_binary_log() -> MySql {
    used(MySql::with_args(&["--skip-log-bin"]))
}

/// Makes the next `times` insertions into a table fail with this code.
fn fail_insertions(server: &MySql, table: &str, code: u16, times: u8) {
    fail_statements(server, &format!("INSERT ON {table}"), code, times);
}

/// Like [`fail_insertions`], for any `event` that a trigger accepts.
fn fail_statements(server: &MySql, event: &str, code: u16, times: u8) {
    server.sql(&format!(
        "DROP TRIGGER IF EXISTS fail; DROP TABLE IF EXISTS tries; CREATE TABLE tries (id INT) ENGINE = MEMORY;
        DELIMITER //
        CREATE TRIGGER fail BEFORE {event} FOR EACH ROW IF (SELECT COUNT(*) FROM tries) < {times} THEN
            INSERT INTO tries VALUES (1); SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {code};
        END IF //"
    ));
}

#[tokio::test]
async fn sweeps_work_in_safe_update_mode() {
    let server = used(MySql::start());
    server.sql("SET GLOBAL sql_safe_updates = ON");
    let pool = single_connection(&server).await;
    for store in [store(&server), MySqlStore::from_pool(pool.clone())] {
        store.probe(&Probe::default()).await.unwrap();
        for key in ["a", "b", "c"] {
            store.put(key, None, &Entry::new(None, HOUR, "")).await.unwrap().unwrap();
        }
        server.sql("SET sql_safe_updates = OFF; UPDATE quorumlock_entries SET expires_ms = 0 WHERE version > 0");
        store.sweep("").await.unwrap();
        assert_eq!(store.list("").await.unwrap(), []);
    }
    let error = pool.execute("DELETE FROM quorumlock_entries").await.unwrap_err();
    assert!(error.to_string().contains("safe update mode"), "{error}");

    pool.execute(MIGRATION).await.unwrap();
    for token in [1, 2] {
        let checked = check(pool.begin().await.unwrap(), "a", FencingToken::new(token)).await;
        checked.unwrap().commit().await.unwrap();
    }
}

#[tokio::test]
async fn deletions_and_sweeps_are_retried_after_a_deadlock() {
    let server = without_binary_log();
    let store = store(&server);
    let entry = Entry::new(None, HOUR, "");
    store.probe(&Probe::default()).await.unwrap();

    for event in ["UPDATE ON quorumlock_state", "DELETE ON quorumlock_entries"] {
        let version = store.put("deleted", None, &entry).await.unwrap().unwrap();
        fail_statements(&server, event, 1213, 100);
        let refused = store.delete("deleted", version).await;
        assert_matches!(refused, Err(StoreError::Unwritable(_)), "{event}: {refused:?}");
        fail_statements(&server, event, 1213, 2);
        assert!(store.delete("deleted", version).await.unwrap(), "{event}");

        store.put("swept", None, &entry).await.unwrap().unwrap();
        server.sql("UPDATE quorumlock_entries SET expires_ms = 0 WHERE version > 0");
        fail_statements(&server, event, 1213, 2);
        store.sweep("").await.unwrap();
        assert_eq!(store.list("").await.unwrap(), [], "{event}");
    }
}

#[tokio::test]
async fn error_codes_decide_between_retry_reconnection_and_refusal() {
    let server = without_binary_log();
    let pool = single_connection(&server).await;
    let (store, entry) = (MySqlStore::from_pool(pool.clone()), Entry::new(None, HOUR, ""));
    store.probe(&Probe::default()).await.unwrap();
    for code in [1020, 1213] {
        fail_insertions(&server, "quorumlock_entries", code, 2);
        // The trigger hides the version of a successful write.
        let written = store.put(&code.to_string(), None, &entry).await;
        assert!(store.get(&code.to_string()).await.unwrap().is_some(), "{code}: {written:?}");
    }
    for code in [1524, 3955, 4150] {
        fail_insertions(&server, "quorumlock_entries", code, 1);
        let written = store.put("x", None, &entry).await;
        assert_matches!(written, Err(StoreError::Rejected(_)), "{code}: {written:?}");
    }
    let session = async || {
        let query = sqlx::query_scalar::<_, i64>("SELECT CAST(CONNECTION_ID() AS SIGNED)");
        query.fetch_one(&pool).await.unwrap()
    };
    for (code, reconnects) in
        [(1047, true), (1053, true), (1927, true), (3101, true), (4031, true), (1317, false)]
    {
        fail_insertions(&server, "quorumlock_entries", code, 1);
        // Each store discards connections at a limited rate.
        let (before, store) = (session().await, MySqlStore::from_pool(pool.clone()));
        let written = store.put("x", None, &entry).await;
        assert_matches!(written, Err(StoreError::Unavailable(_)), "{code}: {written:?}");
        assert_eq!(session().await != before, reconnects, "{code}");
    }
}

#[tokio::test]
async fn conflicts_of_a_fencing_check_are_retryable() {
    let server = without_binary_log();
    server.sql(MIGRATION);
    let pool = single_connection(&server).await;
    for (code, is_retryable) in [(1020, true), (1205, true), (3101, true), (1114, false)] {
        fail_insertions(&server, "quorumlock_fence", code, 1);
        let checked = check(pool.begin().await.unwrap(), "a", FencingToken::new(1)).await;
        assert_eq!(checked.unwrap_err().is_retryable(), is_retryable, "{code}");
    }
}

#[tokio::test]
async fn reader_repeats_its_fence_after_a_conflict_but_not_a_timeout() {
    let server = without_binary_log();
    server.sql(MIGRATION);
    let pool = single_connection(&server).await;
    let locker = Locker::open("memory://").await.unwrap();
    let read = || {
        locker.run_shared("a", async |guard| {
            exclude_writers(&pool, "a", guard).await?;
            anyhow::Ok(guard.token())
        })
    };

    fail_insertions(&server, "quorumlock_fence", 1205, 1);
    read().await.unwrap_err();

    fail_insertions(&server, "quorumlock_fence", 1020, 2);
    let token = read().await.unwrap();
    assert_eq!(server.sql("SELECT fence FROM quorumlock_fence"), token.to_string());
}
