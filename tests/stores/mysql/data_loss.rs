//! A database that has lost its tables never passes for a new one, with default settings.

use std::assert_matches;

use quorumlock::{ConnectError, LockerBuilder, OptionsError, store::StoreError};
use tokio::time::Instant;

use super::*;
use crate::support::{
    logs::Logs,
    quarantine::{
        assert_exclusive_after_data_loss, assert_long_ttl_needs_max_ttl,
        connect_despite_quarantine, until_quarantined_beyond,
    },
    timing::{MINUTE, SECS},
};

const DROP_TABLES: &str = "DROP TABLE IF EXISTS quorumlock_entries, quorumlock_state";

fn default(server: &MySql) -> LockerBuilder {
    Locker::builder().urls(&server.url()).connect_timeout(LIMIT)
}

#[tokio::test]
async fn new_tables_are_quarantined_however_they_were_installed() {
    let server = MySql::start();
    for is_migrated in [false, true] {
        let cases = [
            (default(&server), true),
            (default(&server).new_fleet().existing_fleet(), true),
            (default(&server).new_fleet(), false),
        ];
        for (settings, is_quarantined) in cases {
            server.sql(DROP_TABLES);
            if is_migrated {
                server.sql(MySqlStore::SCHEMA);
            }
            assert!(default(&server).inspect_only().connect().await.unwrap().is_ready());

            let locker = connect_despite_quarantine(settings).await;
            let error = locker.try_acquire("a").await.err().map(|error| error.to_string());
            let names_remedy = error.as_ref().map(|error| error.contains("new_fleet()"));
            assert_eq!(names_remedy, is_quarantined.then_some(true), "{is_migrated}: {error:?}");
            locker.shutdown().await;
        }
    }
}

#[tokio::test]
async fn long_ttl_needs_max_ttl() {
    let server = MySql::start();
    assert_long_ttl_needs_max_ttl(|| default(&server), async || drop(server.sql(DROP_TABLES)))
        .await;
}

#[tokio::test]
async fn store_without_a_url_also_needs_max_ttl() {
    let unconnected = MySqlStore::open(&"mysql://127.0.0.1:1/app".parse().unwrap());
    let error = Locker::builder().store(unconnected).ttl(MINUTE).connect_lazy().unwrap_err();
    let too_long = OptionsError::TtlTooLong { ttl: MINUTE, max_ttl: SECS(10) };
    assert_eq!(error, ConnectError::Options(too_long));
}

#[tokio::test]
async fn new_client_raises_a_running_quarantine_to_its_max_ttl() {
    let server = MySql::start();
    let started = Instant::now();
    let smaller = connect_despite_quarantine(default(&server)).await;
    let _larger = connect_despite_quarantine(default(&server).max_ttl(MINUTE)).await;
    until_quarantined_beyond(&smaller, started + SECS(59)).await;
}

#[tokio::test]
async fn client_adopts_a_longer_max_ttl_once_per_quarantine_and_warns_once() {
    let server = MySql::start();
    let logs = Logs::default();
    let _logging = logs.capture_warnings();
    default(&server).new_fleet().max_ttl(MINUTE).connect().await.unwrap().shutdown().await;
    let store = store(&server);
    store.probe(&Probe::default()).await.unwrap();

    // A failover loses the record.
    let lower_record = "UPDATE quorumlock_state SET longest_ttl_ms = 10000";
    let recorded = || server.sql("SELECT longest_ttl_ms FROM quorumlock_state WHERE id = 1");
    server.sql(&format!("{lower_record}, server = ''"));
    let refusal = store.probe(&Probe::default()).await.unwrap_err();
    assert_matches!(refusal, StoreError::Quarantined(left) if left > SECS(30), "{refusal}");
    assert_eq!(recorded(), "60000");

    // So does `fleet admit`.
    server.sql(lower_record);
    store.probe(&Probe::default()).await.unwrap_err();
    assert_eq!(recorded(), "10000");

    let logged = logs.take().into_iter().filter(|text| text.contains("same max_ttl"));
    assert_eq!(logged.count(), 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn dropped_tables_allow_no_second_holder() {
    let server = MySql::start();
    assert_exclusive_after_data_loss(|| default(&server), async || drop(server.sql(DROP_TABLES)))
        .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn recreated_database_allows_no_second_holder() {
    let server = MySql::start();
    let recreate = async || drop(server.sql("DROP DATABASE app; CREATE DATABASE app"));
    assert_exclusive_after_data_loss(|| default(&server), recreate).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn first_try_on_a_new_database_succeeds() {
    let server = MySql::start();
    drop(Locker::open(&server.url()).await.unwrap().try_acquire("a").await.unwrap());
}

#[cfg(feature = "cli")]
#[test]
#[ignore = "slow"]
fn first_runs_of_the_cli_wait_once() {
    let server = MySql::start();
    let binary = env!("CARGO_BIN_EXE_quorumlock");
    crate::support::quarantine::assert_first_runs_wait(binary, &server.url());
}

#[tokio::test]
#[ignore = "slow"]
async fn truncated_entries_allow_no_second_holder() {
    let server = MySql::start();
    let truncate = async || drop(server.sql("TRUNCATE quorumlock_entries"));
    assert_exclusive_after_data_loss(|| default(&server), truncate).await;
}

#[tokio::test]
async fn quarantine_of_another_client_names_max_ttl_and_fleet_admit() {
    let server = MySql::start();
    let _mistaken = connect_despite_quarantine(default(&server).max_ttl(HOUR)).await;
    let locker = connect_despite_quarantine(default(&server)).await;
    let error = locker.try_acquire("a").await.unwrap_err().to_string();
    assert!(error.contains("max_ttl") && error.contains("fleet admit"), "{error}");
}
