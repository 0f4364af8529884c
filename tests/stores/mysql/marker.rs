//! Entries that are emptied or restored while the state row stays, and the marker that reveals it.

use std::assert_matches;

use quorumlock::store::StoreError;
use tokio::time::sleep;

use super::*;
use crate::support::{
    quarantine::connect_despite_quarantine,
    timing::{MS, SECOND, SECS},
};

const EXPIRE_MARKER: &str =
    "UPDATE quorumlock_entries SET ttl_ms = ttl_ms - 20001 WHERE name = x'ff00'";
/// Returns the tables to how 0.2.0 leaves them.
const REMOVE_MARKER: &str = "DELETE FROM quorumlock_entries WHERE name = x'ff00'; DELETE FROM quorumlock_state WHERE id = 2";

fn lock(holder: &str) -> Entry {
    Entry::new(Some(holder.to_owned()), SECS(10), "")
}

async fn probed(server: &MySql) -> MySqlStore {
    let store = store(server);
    store.probe(&Probe::default()).await.unwrap();
    store
}

fn generation(server: &MySql) -> String {
    server.sql("SELECT epoch FROM quorumlock_state WHERE id = 1")
}

#[tokio::test]
async fn emptied_entries_grant_nothing_to_a_running_or_new_client() {
    let server = MySql::start();
    let recreate = format!("DROP TABLE quorumlock_entries; {}", MySqlStore::SCHEMA);
    for loss in ["TRUNCATE quorumlock_entries", "DELETE FROM quorumlock_entries", &recreate] {
        server.sql("DROP TABLE IF EXISTS quorumlock_entries, quorumlock_state");
        start_fleet(&server.url());
        let running = probed(&server).await;
        running.put("x", None, &lock("a")).await.unwrap().unwrap();

        server.sql(loss);
        running.put("x", None, &lock("b")).await.unwrap_err();
        running.probe(&Probe::default()).await.unwrap_err();
        // A restore would fail on a marker that a running client had created.
        assert_eq!(server.sql("SELECT COUNT(*) FROM quorumlock_entries"), "0", "{loss}");
        let inspector = Locker::builder().urls(&server.url()).inspect_only();
        assert!(!inspector.connect().await.unwrap().is_ready(), "{loss}");

        let refusals = [
            store(&server).probe(&Probe::default()).await.map(drop),
            running.put("x", None, &lock("b")).await.map(drop),
        ];
        for refusal in refusals {
            assert_matches!(refusal, Err(StoreError::Quarantined(_)), "{loss}: {refusal:?}");
        }
    }
}

#[tokio::test]
async fn test_may_declare_emptied_entries_as_new() {
    let server = used(MySql::start());
    server.sql("TRUNCATE quorumlock_entries");
    let locker =
        connect_despite_quarantine(Locker::builder().urls(&server.url()).new_fleet()).await;
    drop(locker.try_acquire("x").await.unwrap());
}

#[tokio::test]
async fn restored_dump_grants_nothing_before_any_probe() {
    let server = used(MySql::start());
    let running = probed(&server).await;
    let free = Entry::new(None, HOUR, "");
    let version = running.put("reused", None, &free).await.unwrap();
    server.sql(EXPIRE_MARKER);
    let dump = server.dump(&[]);

    for (key, expected) in [("new", None), ("reused", version)] {
        // Creation times have whole seconds.
        sleep(SECOND + MS(100)).await;
        server.load(&dump);
        let refusal = running.put(key, expected, &lock("b")).await;
        assert_matches!(refusal, Err(StoreError::Quarantined(_)), "{key}: {refusal:?}");
    }

    // The rest of a slow restore can still replace the state row, and with it the quarantine.
    let is_expired = "SELECT ttl_ms < UNIX_TIMESTAMP() * 1000 + 1000 FROM quorumlock_entries WHERE name = x'ff00'";
    assert_eq!(server.sql(is_expired), "1");
}

#[tokio::test]
async fn expired_marker_alone_starts_no_quarantine() {
    let server = used(MySql::start());
    let (running, before) = (probed(&server).await, generation(&server));
    server.sql(EXPIRE_MARKER);
    running.put("x", None, &lock("a")).await.unwrap().unwrap();
    server.sql(EXPIRE_MARKER);
    probed(&server).await.put("y", None, &lock("a")).await.unwrap().unwrap();
    assert_eq!(generation(&server), before);
}

#[tokio::test]
async fn marker_from_before_the_clock_was_set_back_is_renewed() {
    let server = used(MySql::start());
    server.sql("UPDATE quorumlock_entries SET ttl_ms = ttl_ms + 3600000 WHERE name = x'ff00'");
    probed(&server).await;
    let left =
        "SELECT ttl_ms DIV 1000 - UNIX_TIMESTAMP() FROM quorumlock_entries WHERE name = x'ff00'";
    assert!(server.sql(left).parse::<i64>().unwrap() <= 20);
}

#[tokio::test]
async fn introduction_keeps_tickets_and_needs_only_the_documented_privileges() {
    let server = used(MySql::start());
    let old = Locker::open(&server.url()).await.unwrap();
    let ticket = old.acquire("x").await.unwrap().detach(HOUR).await.unwrap();
    old.shutdown().await;
    server.sql(REMOVE_MARKER);
    server.sql(
        "CREATE USER app@'127.0.0.1'; \
         GRANT SELECT, INSERT, UPDATE, DELETE ON quorumlock_entries TO app@'127.0.0.1'; \
         GRANT SELECT, INSERT, UPDATE, DELETE ON quorumlock_state TO app@'127.0.0.1'",
    );

    let url = server.url().replace("root", "app");
    let upgraded = connect_despite_quarantine(Locker::builder().urls(&url)).await;
    drop(upgraded.try_acquire("y").await.unwrap());
    drop(upgraded.resume(&ticket).await.unwrap());
    upgraded.shutdown().await;

    server.sql("DELETE FROM quorumlock_entries");
    let refusal = store(&server).probe(&Probe::default()).await;
    assert_matches!(refusal, Err(StoreError::Quarantined(_)));
}

#[tokio::test]
async fn renewal_with_another_holder_is_a_grant() {
    let server = used(MySql::start());
    let store = probed(&server).await;
    let first = store.put("x", None, &lock("a")).await.unwrap().unwrap();
    let second = store.put_renewal("x", first, &lock("b")).await.unwrap().unwrap();

    server.sql("UPDATE quorumlock_state SET server = 'other' WHERE id = 1");
    store.probe(&Probe::default()).await.unwrap_err();
    let refusal = store.put_renewal("x", second, &lock("c")).await;
    assert_matches!(refusal, Err(StoreError::Quarantined(_)));
    store.put_renewal("x", second, &lock("b")).await.unwrap().unwrap();
}
